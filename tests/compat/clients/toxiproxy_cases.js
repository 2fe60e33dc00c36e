// Cases for toxiproxy-node-client, against a server at Toxiproxy's default address.
const assert = require("node:assert/strict");
const { once } = require("node:events");
const http = require("node:http");
const { test } = require("node:test");
const { Toxiproxy } = require("toxiproxy-node-client");

const api = new Toxiproxy("http://localhost:8474");

// Runs a case with one proxy in front of an HTTP server.
function withProxy(name, body) {
  test(name, async () => {
    const server = http.createServer((_, response) => response.setHeader("connection", "close").end("hello"));
    await once(server.listen(0, "127.0.0.1"), "listening");
    try {
      for (const proxy of Object.values(await api.getAll())) await proxy.remove();
      const upstream = `localhost:${server.address().port}`;
      const proxy = await api.createProxy({ name: "web", listen: "localhost:0", upstream });
      await body(proxy, () => fetch(`http://${proxy.listen}/`));
    } finally {
      server.close();
    }
  });
}

test("version is 2", async () => assert.match(JSON.parse(await api.getVersion()).version, /^2\./));

withProxy("proxy is found until it is removed", async (proxy) => {
  assert.deepEqual((await api.get("web")).toJson(), proxy.toJson());
  await assert.rejects(api.createProxy(proxy.toJson()), /409/);
  await proxy.remove();
  await assert.rejects(api.get("web"), /404/);
});

withProxy("populate keeps one proxy and adds another", async (proxy) => {
  const second = { name: "second", listen: "127.0.0.1:2300", upstream: proxy.upstream, enabled: true };
  const proxies = await api.populate([proxy.toJson(), second]);
  assert.deepEqual([proxies.web.toJson(), proxies.second.toJson()], [proxy.toJson(), second]);
  assert.deepEqual(Object.keys(await api.getAll()), ["second", "web"]);
});

withProxy("update disables a proxy and changes its upstream", async (proxy, get) => {
  const disabled = { ...proxy.toJson(), enabled: false, upstream: "localhost:1" };
  assert.deepEqual((await proxy.update(disabled)).toJson(), disabled);
  await assert.rejects(get(), (error) => error.cause.code === "ECONNREFUSED");
  await proxy.update(proxy.toJson());
  assert.equal(await (await get()).text(), "hello");
});

withProxy("toxic is updated and removed", async (proxy, get) => {
  const toxic = await proxy.addToxic({ type: "latency", attributes: { latency: 1, jitter: 2 } });
  await assert.rejects(proxy.addToxic(toxic.toJson()), /409/);
  assert.deepEqual((await toxic.update({ attributes: { latency: 200 } })).attributes, { latency: 200, jitter: 2 });
  const start = performance.now();
  assert.equal(await (await get()).text(), "hello");
  assert.ok(performance.now() - start > 190);
  await toxic.remove();
  await assert.rejects(proxy.getToxic(toxic.name), /404/);
});

withProxy("reset removes toxics", async (proxy, get) => {
  await proxy.addToxic({ type: "reset_peer" });
  await assert.rejects(get(), (error) => error.cause.code === "ECONNRESET");
  await api.reset();
  assert.equal(await (await get()).text(), "hello");
});

withProxy("http fails the first two connections", async (proxy, get) => {
  await proxy.addToxic({ type: "http", first: 2 });
  assert.deepEqual([(await get()).status, (await get()).status, (await get()).status], [503, 503, 200]);
});

for (const [type, attributes] of Object.entries({
  latency: { latency: 30, jitter: 3 },
  bandwidth: { rate: 64 },
  slow_close: { delay: 30 },
  timeout: { timeout: 30 },
  reset_peer: { timeout: 30 },
  slicer: { average_size: 16, size_variation: 16, delay: 30 },
  limit_data: { bytes: 64 },
})) {
  withProxy(`${type} keeps its attributes and has the defaults`, async (proxy) => {
    const { name } = await proxy.addToxic({ type, attributes });
    const expected = { name: `${type}_downstream`, type, stream: "downstream", toxicity: 1, attributes };
    assert.deepEqual((await proxy.getToxic(name)).toJson(), expected);
  });
}

// The page on simulated meshes. Traces, logs and documents are canned; shop.test.js has real ones.

import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';

import { assertAccessible, profileFor, sees, simulatedMesh, stopAll } from './support.js';

const MARKUP = '<img src=x onerror=alert(1)>\u001b[31m\u202e';
const MARKUP_AS_TEXT = '<img src=x onerror=alert(1)>␛[31m\\u{202e}';
let large, medium, small, idle;

before(async () => {
  [large, medium, small, idle] = await Promise.all([simulatedMesh(500, 1500), simulatedMesh(5, 9), simulatedMesh(1, 3), simulatedMesh(3, 3, '--no-traffic')]);
});
after(stopAll);

async function serveSearches(context) {
  const [id, time, service] = ['7be1c04f9a21d3e85c6677c1f4a9b210', new Date().toISOString(), 'orders.shop'];
  const summary = { id, time, source: 'api.shop', service, request: `GET /${MARKUP}`, result: '503 overloaded', kind: 'failed', latency: 0.03 };
  const rows = [{ depth: 0, kind: 'hop', service, node: 'n0', name: summary.request, start: 0, duration: 0.03, result: summary.result, failed: true }];
  const lines = ['info', 'warning', 'error'].map((level) => ({ time, node: 'n0', service, kind: 'program', level, text: MARKUP, trace_id: id }));
  const coverage = { nodes: ['n0'], missing: [{ node: 'n2', reason: 'it is down' }], need_key: 3, problems: [{ error: 'host n0: cannot read a.log' }] };
  const policy = { kind: 'AuthorizationPolicy', name: 'shop/queue', revision: 2, signer: 'alice', at: 1e9, conflicts: 0, effect: '1 rule', diff: '-a\n+b' };
  const responses = {
    traces: { items: [summary], ...coverage },
    [id]: { trace: { ...summary, duration: 0.03, rows, corrections: [] }, lines },
    logs: { items: lines, ...coverage },
    policy: { documents: [policy], denied: [{ source: 'orders.shop', destination: 'queue.shop', method: 'GET', path: `/${MARKUP}` }] },
  };
  await context.route(/\/v1\/mesh\//, (route) => route.fulfill({ json: responses[new URL(route.request().url()).pathname.split('/').pop()] }));
}

/** Opens each view, and waits for a text in it. */
async function visit(page, views, check = () => {}) {
  for (const [view, text] of Object.entries(views)) {
    await page.evaluate((hash) => (location.hash = hash), `#/${view}`);
    await sees(page, 'main', text);
    await check(page);
  }
}

const nextUpdate = async (page) => page.waitForFunction((old) => document.querySelector('footer').textContent !== old, await page.textContent('footer'));

test('headline names service, share, start and cause in the time zone of the browser', async (t) => {
  const page = await (await profileFor(t, { timezoneId: 'Asia/Kolkata' })).open(medium);
  const [{ since }] = (await (await fetch(`${medium}v1/mesh`)).json()).problems;
  const start = new Date(since * 1000).toLocaleTimeString('en-GB', { timeZone: 'Asia/Kolkata' }).slice(0, 5);
  await sees(page, 'h1', new RegExp(`^orders fails [\\d.]+ % of requests since ${start}: host n2 does not respond$`));
  await sees(page, '.steps', 'orders has 1 of 2 endpoints left');
  await sees(page, 'footer', '4 of 5 members responded; missing: n2 (it is down)');
});

test('service shows the versions, shares and mirrors of its routes', async (t) => {
  await visit(await (await profileFor(t)).open(medium), {
    'service/orders.shop': /x-test = <b>.*orders-v1.*95\s%.*98\s%.*orders-v2.*0 of 1.*5(\.0)?\s%.*25\s%.*orders-next mirror/,
  }, assertAccessible);
});

test('service names the instance and port of an endpoint, and shows a standby without a fault', async (t) => {
  const { context, open } = await profileFor(t);
  const data = await (await fetch(`${medium}v1/mesh?view=service&q=orders.shop`)).json();
  const [service] = data.services;
  const ready = { ...service.endpoints[0], state: 'ready', since: null, reason: '' };
  service.endpoints = [{ ...ready, instance: 'pg-1', port: 'metrics' }, { ...ready, instance: 'pg-2', state: 'standby' }];
  await context.route((url) => url.searchParams.get('view') === 'service', (route) => route.fulfill({ json: data }));

  const page = await open(medium);
  await visit(page, { 'service/orders.shop': /pg-1, port metrics.*pg-2.*standby/ }, assertAccessible);
  assert.equal(await page.locator('.lane i:not(.before)').count(), 0);
});

test('a running experiment has one banner, and the chart says how many hosts it covers', async (t) => {
  const { context, open } = await profileFor(t);
  const data = await (await fetch(`${medium}v1/mesh?view=services`)).json();
  const faults = [{ name: 'partition', effect: 'partition between zone=<b>east and zone=west', until: data.mesh.now + 210 }];
  const missing = ['d', 'e'].map((node) => ({ node, reason: 'it is down' }));
  Object.assign(data.mesh, { faults, members: 5, missing });
  await context.route((url) => url.pathname === '/v1/mesh', (route) => route.fulfill({ json: data }));

  const page = await open(`${medium}#/services`);
  const banner = await page.locator('.experiment').innerText();
  assert.match(banner, /zone=<b>east.*3:30 left.*3 of 5\shosts visible\s+starling chaos stop partition/);
  assert.match(await page.locator('.time .label').innerText(), /^3 of 5\shosts/);
  await assertAccessible(page);
});

test('service shows who uses how much of its quotas', async (t) => {
  await visit(await (await profileFor(t)).open(medium), {
    'service/orders.shop': /Quotas.*<b>daily.*shop\/orders; resets in 7\sh.*jobs.*81\s%.*81,204.*web.*1(\.0)?\s%/,
  }, assertAccessible);
});

test('each view shows 3 services on 1 node, and names the command for searches', async (t) => {
  await visit(await (await profileFor(t)).open(small), {
    map: /outside.*orders.*100\s% fail/,
    services: /Hosts orders.*100\s%/,
    'service/orders.shop': /program accepts no connections.*Called by.*api/,
    members: '1 of 1 responded',
    traces: /does not serve traces.*starling dashboard --remote-key FILE/,
    logs: 'does not serve log lines',
    policy: /No policy has refused a call.*does not serve documents/,
  });
});

test('each view shows 1,500 services on 500 nodes', async (t) => {
  await visit(await (await profileFor(t)).open(large), {
    map: '1,500 services',
    'map?q=.ads': '30 of 1,500 services',
    services: '1,500, the first 100 shown',
    'service/db.shop': /Connections.*18 open.*Bytes/,
    members: /499 of 500 responded.*n2.*down since/,
    policy: /orders.shop → queue.shop.*shop\/queue/,
  });
});

test('empty views give the reason', async (t) => {
  const page = await (await profileFor(t)).open(idle);
  await sees(page, 'h1', 'No requests in the last hour');
  await visit(page, {
    map: /3 of 3 members responded.*names do not resolve on host n0.*capture install.*No program has called a service.*curl http:\/\/\w+.shop.mesh/,
    'map?q=nothing': 'No service matches “nothing”',
    'services?q=nothing': 'No service of 3 has “nothing” in its name',
    'service/api.shop': 'No calls in this time range',
    'service/%': 'No member offers a service “%”',
    'members?q=nothing': 'None of 3 members',
  });
});

test('failing service among 1,500 is three clicks from the map', async (t) => {
  const page = await (await profileFor(t)).open(large);
  await page.click('text=Failing now');
  await page.click('.node.failing');
  await page.click('text=Open orders.shop');
  await sees(page, '.charts', /host n2.*does not respond, since/);
});

test('keyboard alone reaches services, rows, moments and the list of keys', async (t) => {
  const page = await (await profileFor(t)).open(medium);
  const press = async (...keys) => {
    for (const key of keys) await page.keyboard.press(key);
  };
  await sees(page, '.node', 'orders');
  await press('Tab', 'Enter', 'Tab');
  await sees(page, '.node:focus', 'orders');
  await press('ArrowLeft', 'Enter');
  await sees(page, '.side', 'Open api');
  await press('Escape');
  await sees(page, '.side', 'Needs attention');
  await press(...','.repeat(40));
  await sees(page, '.pin', 'Numbers of');
  await sees(page, '.node.ok', 'orders');
  await press('Escape');
  await sees(page, '.node.failing', 'orders');
  await press('2');
  await sees(page, 'h2', 'Services');
  await press('/', 'ArrowDown');
  await sees(page, '.item:focus', 'orders');
  await press('ArrowDown', '/', ...'gatew', 'Enter');
  await sees(page, 'h2.title', 'gateway');
  await press('?');
  await sees(page, 'dialog[open]', 'search in this view');
});

for (const colorScheme of ['light', 'dark']) {
  test(`axe finds no violation in ${colorScheme} colors`, async (t) => {
    const { context, open } = await profileFor(t, { colorScheme });
    await serveSearches(context);
    const views = {
      'map?sel=orders.shop': 'Open orders',
      services: 'Endpoints',
      'service/orders.shop': /503 overloaded.*onerror/,
      members: /Zone east, \d hosts?/,
      traces: 'Log lines of this request',
      logs: '3 lines',
      policy: 'alice signed',
    };
    await visit(await open(medium), views, assertAccessible);
  });
}

test('no view is wider than a screen of 400 px', async (t) => {
  const { context, open } = await profileFor(t, { viewport: { width: 400, height: 800 } });
  await serveSearches(context);
  const views = { map: 'outside', services: 'Endpoints', 'service/orders.shop': 'onerror', members: 'Zone', traces: 'of this request', logs: '3 lines' };
  await visit(await open(medium), views, async (page) => assert.ok(await page.evaluate(() => document.documentElement.scrollWidth <= 400), page.url()));
});

test('HTML and terminal escapes in paths and log lines stay text', async (t) => {
  const { context, open } = await profileFor(t);
  await serveSearches(context);
  const page = await open(medium);
  const views = { traces: `GET /${MARKUP_AS_TEXT}503`, 'logs?q=img': `7be1c04f${MARKUP_AS_TEXT}`, policy: `GET /${MARKUP_AS_TEXT}` };
  await visit(page, views, async () => assert.equal(await page.locator('img').count(), 0));
  await visit(page, { logs: /Not searched: n2 \(it is down\).*3 other hosts.*--remote-key.*cannot read a.log/ });
});

test('log filters offer services and hosts without a line among the results', async (t) => {
  const { context, open } = await profileFor(t);
  await serveSearches(context);
  await visit(await open(medium), { logs: /All services.*api.*orders.*All hosts.*n4/ });
});

test('eight tabs load and stay live', async (t) => {
  const { open } = await profileFor(t);
  const pages = await Promise.all(Array.from({ length: 8 }, () => open(small)));
  await Promise.all(pages.map((page) => sees(page, '.node', 'orders').then(() => nextUpdate(page))));
});

test('update keeps focus, selection, scroll position and search text', async (t) => {
  const page = await (await profileFor(t, { viewport: { width: 1200, height: 400 } })).open(`${medium}#/services?q=shop`);
  await page.locator('.item', { hasText: 'web' }).focus();
  await page.evaluate(() => getSelection().selectAllChildren(document.activeElement));
  const userState = () =>
    page.evaluate(() => [document.activeElement.href, String(getSelection()).trim(), scrollY, document.querySelector('input').value]);
  await page.evaluate(() => scrollTo(0, 100));
  await nextUpdate(page);
  assert.deepEqual(await userState(), [`${medium}#/service/web.shop`, 'web http', 100, 'shop']);
});

test('failed poll marks the data as old, and pause stops the polls', async (t) => {
  const { context, complaints, open } = await profileFor(t);
  await context.clock.install();
  const page = await open(small);
  await sees(page, '.node', 'orders');
  await context.setOffline(true);
  await page.clock.fastForward(2500);
  await sees(page, '[role=alert]', /This data is old: no update since \d\d:\d\d:\d\d/);
  await sees(page, '.node', 'orders');
  await context.setOffline(false);
  await page.clock.fastForward(2500);
  await page.locator('.stale').waitFor({ state: 'detached' });
  assert.deepEqual(complaints.splice(0).filter((text) => !text.includes('ERR_INTERNET_DISCONNECTED')), []);

  await page.getByLabel('Pause updates').click();
  await page.evaluate(() => {
    window.fetch = () => console.error('request during the pause');
  });
  await page.clock.runFor(6000);
});

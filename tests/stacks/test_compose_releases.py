"""The life of a Compose site under load: releases, plain deployments, staging, a rename, a restart of Docker, and a crash. The tests build on each other."""

import contextlib
import json
import re

import pytest
import web
from container_hosts import add_host, engine_path, instances
from engines import IMAGE, Docker
from mesh import Mesh
from testnet import ROOT, Repeating, until

pytestmark = pytest.mark.sequential

SITE = "shop.example.com"
INGRESS = '[[ingress]]\naddress = "0.0.0.0:8000"\nsource = "public"\nhosts = { "*.example.com" = "shop" }'
QUICK = ["--steps=30,50", "--step-time=4s", "--max-step-time=2m", "--min-requests=15"]
BAD_VERSION = "4"
# The label of the guide's canary, such as web.${COMPOSE_PROJECT_NAME}.
CANARY_SERVICE = "web." + re.search(r"starling\.service: wordpress\.(\S+)", (ROOT / "docs/guides/containers.md").read_text())[1]
# It responds with its version, needs a while to listen, and lets open requests finish.
# It listens for a second after its stop signal, because closing resets the connections that httpd has not accepted yet.
SERVER = r"""
mkdir -p /www/cgi-bin
printf '#!/bin/sh\nhead -c "${CONTENT_LENGTH:-0}" >/dev/null\nprintf "Status: %s\\r\\n\\r\\n%s"\n' "$STATUS" "$VERSION" >/www/cgi-bin/order
chmod +x /www/cgi-bin/order
sleep 2
httpd -f -p 8080 -h /www &
trap 'sleep 1; kill $!; sleep 1; exit 0' TERM
wait
""".replace("$", "$$")


def server(version, **labels):
    labels = {"enable": "true", "version": version, "public": SITE} | labels
    return {
        "image": IMAGE,
        "command": ["sh", "-c", SERVER],
        "expose": [8080],
        "environment": {"VERSION": version, "STATUS": "500 Broken" if version == BAD_VERSION else "200 OK"},
        "labels": {f"starling.{key}": value for key, value in labels.items()},
    }


def compose_up(engine, project, services, *options):
    engine.host.write("/run/compose.yaml", json.dumps({"name": "shop", "services": services}))
    engine.host.run("docker-compose", "--file=/run/compose.yaml", f"--project-name={project}", "up", "--detach", *options)


def deploy(engine, **servers):
    """The client exposes a port that it never opens."""
    client = {"image": IMAGE, "command": ["sleep", "3600"], "expose": [9000], "labels": {"starling.enable": "true"}}
    compose_up(engine, "shop", {"client": client, **servers}, "--remove-orphans")

    for name, service in servers.items():
        offered = "web.shop" if "starling.service" in service["labels"] else f"{name}.shop"
        instance = f"shop-{name}-1-{engine.host.name}"
        until(f"{instance} is ready", lambda offered=offered, instance=instance: instances(engine.host, offered).get(instance) == "ready")


@pytest.fixture(scope="module")
def mesh(tmp_path_factory):
    search_path = engine_path()
    with Mesh(tmp_path_factory.mktemp("mesh")) as mesh:
        mesh.engines = [add_host(mesh, name, Docker, search_path, ["shop/*", "shop-staging/*", "public"]) for name in "ab"]
        try:
            for engine in mesh.engines:
                engine.host.write("/etc/starling/conf.d/ingress.toml", INGRESS)
                engine.host.run("starling", "reload")
                deploy(engine, web=server("1"))
            for engine in mesh.engines:
                engine.host.wait_for_endpoints("web.shop", 2)
                until("the site is served", lambda host=engine.host: visit(host) == ["1"])
            yield mesh
        finally:
            for engine in mesh.engines:
                engine.remove_all()


def visit(host):
    status, body = web.request(host, f"http://{host.address}:8000/cgi-bin/order", "POST", "item", {"Host": SITE})
    return [body if status == 200 else f"{status} {body}"]


def call(engine, name):
    script = f"for i in $(seq 10); do wget -q -O - --post-data item http://{name}:8080/cgi-bin/order; echo; done 2>&1"
    return engine.run("exec", "shop-client-1", "sh", "-c", script).split("\n")


@contextlib.contextmanager
def load(mesh, *names):
    """POSTs through both ingresses, and from a container of host a to these names. Yields the responses, and a function that waits for more."""
    calls = [lambda host=engine.host: visit(host) for engine in mesh.engines]
    calls += [lambda name=name: call(mesh.engines[0], name) for name in names]
    responses = []

    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(Repeating(one, 0.03)) for one in calls]

        def next_responses():
            return {line for client in clients for result in client.next_results(3)[1:] for line in result}

        next_responses()
        yield responses, next_responses
        next_responses()

    responses += [line for client in clients for result in client.results for line in result if line]
    print(f"{len(responses)} requests")


def split(mesh, *arguments):
    return mesh["a"].attempt("starling", "split", "web.shop", *arguments, "--dir", mesh.ca)


def start_canary(mesh, old, new):
    assert split(mesh, f"{old}=100%", f"{new}=0%", "--finish").returncode == 0
    deploy(mesh.engines[1], web=server(old), next=server(new, service=CANARY_SERVICE))
    mesh["a"].wait_for_endpoints("web.shop", 3)


def test_container_that_never_listens_is_starting_and_can_call(mesh):
    assert set(instances(mesh["a"], "client.shop").values()) == {"starting"}
    assert set(call(mesh.engines[0], "web.shop.mesh")) == {"1"}


def test_replacement_that_fails_its_health_check_is_never_ready(mesh):
    engine = mesh.engines[0]
    check = {"test": "wget -q -O - http://127.0.0.1:8080/cgi-bin/order", "interval": "1s", "start_period": "5m"}

    with load(mesh, "web.shop.mesh") as (responses, next_responses):
        compose_up(engine, "shop", {"web": server(BAD_VERSION) | {"healthcheck": check}}, "--no-recreate", "--scale=web=2")
        until("it listens", lambda: "HEALTHCHECK has not passed" in engine.host.run("starling", "endpoints", "web.shop"))
        next_responses()
        assert instances(engine.host, "web.shop")["shop-web-2-a"] == "starting"

        engine.remove("shop-web-2")

    assert set(responses) == {"1"}


def test_canary_in_staging_stays_out_of_production(mesh):
    engine = mesh.engines[0]

    def start_staging(service):
        compose_up(engine, "shop_staging", {"web": server("1", public="staging.example.com"), "next": server("2", public="staging.example.com", service=service)})

    start_staging(CANARY_SERVICE)
    engine.host.wait_for_endpoints("web.shop-staging", 2)
    assert set(instances(engine.host, "web.shop")) == {"shop-web-1-a", "shop-web-1-b"}
    assert "gets calls for" not in engine.host.problems("containers")

    start_staging("web.shop")
    cause = "container shop_staging-next-1 gets calls for web.shop, although its project has its own web.shop-staging"
    until("check names the mistake", lambda: cause in engine.host.problems("containers"))

    engine.remove("shop_staging-web-1", "shop_staging-next-1")
    for host in mesh["a"], mesh["b"]:
        until("staging is gone", lambda host=host: len(instances(host, "web.shop")) == 2)


def test_guarded_release_covers_callers_of_the_compose_name(mesh):
    a, b = mesh.engines
    with load(mesh, "web.shop.mesh", "web") as (responses, next_responses):
        start_canary(mesh, "1", "2")
        release = split(mesh, "--canary=2", "--by=cookie:starling-user", *QUICK)
        assert release.returncode == 0, release
        assert next_responses() == {"2"}

        a.run("stop", "shop-web-1")
        assert next_responses() == {"2"}

        deploy(a, web=server("2"))
        deploy(b, web=server("2"), next=server("2", service=CANARY_SERVICE))
        deploy(b, web=server("2"))

    assert set(responses) == {"1", "2"}


def test_previous_image_serves_again_after_a_release(mesh):
    a, b = mesh.engines
    with load(mesh, "web.shop.mesh") as (responses, next_responses):
        deploy(a, web=server("1"))
        until("both versions serve", lambda: next_responses() == {"1", "2"})

        deploy(b, web=server("1"))
        assert next_responses() == {"1"}

    assert set(responses) == {"1", "2"}
    until("nothing is left to warn about", lambda: a.host.problems("routes") == "")


def test_plain_deployment_after_a_release_gets_its_share_at_once(mesh):
    a, b = mesh.engines
    with load(mesh, "web.shop.mesh") as (responses, next_responses):
        deploy(a, web=server("3"))
        until("both versions serve", lambda: next_responses() == {"1", "3"})

        deploy(b, web=server("3"))
        assert next_responses() == {"3"}

    assert set(responses) == {"1", "3"}
    assert mesh["a"].problems("routes") == ""


def test_bad_canary_fails_only_its_own_requests(mesh):
    with load(mesh, "web.shop.mesh", "web") as (responses, next_responses):
        start_canary(mesh, "3", BAD_VERSION)
        release = split(mesh, f"--canary={BAD_VERSION}", *QUICK)
        assert release.returncode == 1 and "4 fails more often than 3" in release.stdout, release

        assert next_responses() == {"3"}
        deploy(mesh.engines[1], web=server("3"))

    assert set(responses) - {"500 4", "wget: server returned error: HTTP/1.1 500 Broken"} == {"3"}


def test_renamed_service_keeps_its_site(mesh):
    with load(mesh) as (responses, next_responses):
        for engine in mesh.engines:
            deploy(engine, app=server("5"))
        assert next_responses() == {"5"}

    assert set(responses) == {"3", "5"}
    until("nothing is left to warn about", lambda: mesh["a"].problems("sites") == "")


def test_restart_of_docker_drains_its_containers_and_records_their_exits(mesh):
    engine = mesh.engines[1]
    with load(mesh) as (responses, _):
        engine.stop()
        engine.start()
        deploy(engine, app=server("5"))

    assert set(responses) == {"5"}
    event = "container shop-app-1 on host b exited with code 0 after its stop signal"
    until(event, lambda: event in mesh["a"].run("starling", "events", "app.shop"))


def test_crash_is_an_event_with_the_container_and_its_host(mesh):
    for engine in mesh.engines:
        engine.run("kill", "shop-app-1")

    for name in "ab":
        event = f"container shop-app-1 on host {name} exited with code 137"
        until(event, lambda event=event: event in mesh["a"].run("starling", "events", "app.shop"))
    until("check names it", lambda: "container shop-app-1 exited with code 137" in mesh["a"].problems("containers"))

    def headline():
        visit(mesh["a"])
        return json.loads(mesh["a"].run("starling", "stat", "--mesh", "-o", "json")).get("headline") or ""

    until("the headline names it", lambda: "container shop-app-1 on host" in headline())

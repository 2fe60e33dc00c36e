"""With default settings, the mesh grants no more than the network did. The tests build on each other."""

import json

import local_trust
import pytest
from container_hosts import add_host, engine_path
from engines import Docker
from local_trust import POSTGRES_REFUSAL, REDIS, REDIS_REFUSAL, ask_postgres, ask_redis
from mesh import Mesh
from testnet import until
from testnet.installing import install_packages
from testnet.redis8 import install_redis

# The setting of docs/guides/ingress-and-egress.md.
TRUST_AGENT = "FORWARDED_ALLOW_IPS=247.0.0.1"
APPLICATIONS = """
def wsgi(environ, start_response):
    start_response("200 OK", [])
    return [f"{environ['wsgi.url_scheme']} {environ['HTTP_X_FORWARDED_FOR']}".encode()]

async def asgi(scope, receive, send):
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": f"{scope['scheme']} {scope['client'][0]}".encode()})
"""
SERVERS = {"gunicorn": "gunicorn --bind 127.0.0.1:8001 app:wsgi", "uvicorn": "uvicorn --lifespan off --port 8002 app:asgi"}


@pytest.fixture(scope="module")
def mesh(tmp_path_factory):
    install_packages("gunicorn", "uvicorn")
    redis = install_redis()
    postgres = local_trust.install_postgres()
    search_path = engine_path()

    with Mesh(tmp_path_factory.mktemp("mesh")) as mesh:
        app = mesh.add("app", ["app"])
        db = mesh.add("db", ["*"])
        mesh.engine = add_host(mesh, "docker", Docker, search_path)
        mesh.postgres = postgres
        for host in mesh.hosts.values():
            local_trust.add_redis(host, redis)

        db.start("redis", "sh", "-c", f"exec {REDIS}")
        db.start("postgres", "sh", "-c", f"exec {local_trust.create_postgres(db, postgres)}")
        until("both trust localhost", lambda: "OK" in ask_redis(db, "127.0.0.1") and "logged in" in ask_postgres(db, "127.0.0.1"))

        for host in app, db:
            host.start_agent()
        db.run("starling", "register", "redis", "--address", "127.0.0.1:6379", "--protocol", "tcp")
        db.run("starling", "register", "postgres", "--address", "127.0.0.1:5432", "--protocol", "tcp")
        for service in "redis", "postgres":
            app.wait_for_endpoints(service, ready=1)

        try:
            yield mesh
        finally:
            mesh.engine.remove_all()


def assert_is_a_remote_client(host, redis, postgres):
    def assert_refusals():
        assert REDIS_REFUSAL in ask_redis(host, redis)
        assert POSTGRES_REFUSAL in ask_postgres(host, postgres)
        return True

    until("both refuse the client", assert_refusals, AssertionError)


def test_program_on_a_host_treats_a_mesh_caller_like_a_remote_client(mesh):
    app, db = mesh["app"], mesh["db"]
    assert_is_a_remote_client(app, db.address, db.address)

    for host in app, db:
        assert_is_a_remote_client(host, "redis.mesh", "postgres.mesh")
    assert 'host "247.' in ask_postgres(app, "postgres.mesh")
    assert db.problems("localhost") == ""


def test_program_in_a_container_treats_a_mesh_caller_like_a_remote_client(mesh):
    engine = mesh.engine
    postgres = local_trust.create_postgres(engine.host, mesh.postgres)

    for name, port, command in ("redis", 6379, REDIS), ("postgres", 5432, postgres):
        labels = {"enable": "true", "private": "false", "service": f"{name}.shop", "port": f"{port}/tcp"}
        engine.start_container(name, labels, "--volume=/:/host", script=f"exec chroot /host {command}")
        mesh["app"].wait_for_endpoints(f"{name}.shop", ready=1)

    assert_is_a_remote_client(mesh["app"], "redis.shop.mesh", "postgres.shop.mesh")


def test_program_at_the_address_of_its_host_does_not_see_callers_at_that_address(mesh):
    """Apache's `Require local` and Postfix trust it."""
    app, db = mesh["app"], mesh["db"]
    db.run("starling", "register", "lan", "--address", f"{db.address}:5432", "--protocol", "tcp")

    until("PostgreSQL names the caller", lambda: POSTGRES_REFUSAL in ask_postgres(app, "lan.mesh"))
    assert 'host "247.' in ask_postgres(app, "lan.mesh")


def test_published_port_of_an_unlabelled_container_can_be_registered(mesh):
    """The engine forwards the connection to the container, so the replies arrive at its bridge."""
    engine = mesh.engine
    engine.start_container("plain", {}, "--publish=8080:8080", script="mkdir /www; echo served >/www/index.html; exec httpd -f -p 8080 -h /www")

    for name, address in ("local.shop", "127.0.0.1"), ("lan.shop", engine.host.address):
        engine.host.run("starling", "register", name, "--address", f"{address}:8080", "--port", "80")
        until(f"{name} serves", lambda name=name: "served" in mesh["app"].attempt("curl", "--silent", "--max-time", "5", f"http://{name}.mesh/").stdout)


def test_program_that_admits_the_range_serves_mesh_callers(mesh):
    app, db = mesh["app"], mesh["db"]
    db.run("sh", "-c", "echo 'host all all 247.0.0.0/8 trust' >>/run/postgres/data/pg_hba.conf")
    db.run("psql", "--host=127.0.0.1", "--username=postgres", "-c", "select pg_reload_conf()")

    until("the caller logs in", lambda: "logged in" in ask_postgres(app, "postgres.mesh"))


@pytest.mark.parametrize(("server", "port"), [("gunicorn", 8001), ("uvicorn", 8002)])
def test_application_behind_an_ingress_sees_https_and_the_visitor(mesh, server, port):
    app, db = mesh["app"], mesh["db"]
    db.write("/run/app.py", APPLICATIONS)
    db.start(server, "env", "--chdir=/run", TRUST_AGENT, *SERVERS[server].split())
    db.run("starling", "register", server, "--address", f"127.0.0.1:{port}")

    app.run("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-subj", "/CN=shop.example", "-addext", "subjectAltName=DNS:shop.example", "-keyout", "/run/site.key", "-out", "/run/site.pem")
    app.write("/etc/starling/conf.d/ingress.toml", f"""
        [[ingress]]
        address = "0.0.0.0:443"
        service = "{server}"
        tls = [{{ cert = "/run/site.pem", key = "/run/site.key" }}]
    """)
    app.run("starling", "reload")

    def response():
        return mesh.switch.attempt("curl", "--silent", "--insecure", f"https://{app.address}/").stdout

    until("it responds", lambda: response().startswith("http"))
    assert response() == f"https {mesh.switch.address}"


def test_only_local_programs_call_as_the_only_service_of_their_host(mesh):
    app, db = mesh["app"], mesh["db"]
    app.write("/etc/starling/conf.d/ingress.toml", """
        service = [{ name = "app", address = "127.0.0.1:1" }]
        ingress = [{ address = "0.0.0.0:8001", service = "uvicorn" }, { address = "127.0.0.1:8002", service = "uvicorn" }]
        listener = [{ address = "0.0.0.0:8003", service = "uvicorn" }]
        proxy.http = "0.0.0.0:8004"
    """)
    app.run("starling", "reload")

    policy = {"apiVersion": "starling/v1", "kind": "AuthorizationPolicy", "metadata": {"name": "uvicorn"}}
    policy["spec"] = {"services": ["uvicorn"], "rules": [{"from": [{"service": "app"}]}]}
    db.run("starling", "apply", "-f", "-", "--dir", mesh.ca, stdin=json.dumps(policy))

    def status(host, *arguments):
        return host.attempt("curl", "--silent", "--output", "/dev/null", "--write-out", "%{http_code}", *arguments).stdout

    listener = [f"http://{app.address}:8003/"]
    proxy = ["--noproxy", "", "--proxy", f"{app.address}:8004", "http://uvicorn.mesh/"]
    for arguments in listener, proxy:
        assert (status(app, *arguments), status(mesh.switch, *arguments)) == ("200", "403")

    assert status(mesh.switch, f"http://{app.address}:8001/") == "403"
    assert status(app, "http://127.0.0.1:8002/") == "403"


def test_proxies_are_off(mesh):
    assert mesh["db"].run("ss", "--no-header", "--listening", "--tcp", "sport = 4140 or sport = 4141").strip() == ""


def test_host_without_capture_connects_from_its_own_address(mesh):
    app, db = mesh["app"], mesh["db"]
    db.run("starling", "capture", "uninstall")

    for nonlocal_bind in 0, 1:
        db.run("sysctl", f"net.ipv4.ip_nonlocal_bind={nonlocal_bind}")
        assert_is_a_remote_client(app, "redis.mesh", "postgres.mesh")
        assert f'host "{db.address}"' in ask_postgres(app, "postgres.mesh")


def test_program_on_ipv6_loopback_needs_a_choice_on_a_host_without_an_ipv6_address(mesh):
    db = mesh["db"]
    refused = db.attempt("starling", "register", "cache", "--address", "[::1]:6379")

    assert refused.returncode != 0 and 'source_address = "::1"' in refused.stderr

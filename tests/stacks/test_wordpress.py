"""docs/guides/containers.md: WordPress on two hosts with one MariaDB. The tests build on each other."""

import pytest
import wordpress_images
from container_hosts import add_host, boot, engine_path, shut_down
from engines import Docker, Podman
from mesh import Mesh
from pebble import Pebble, install_pebble
from testnet import ROOT, CommandFailed, until

EXAMPLE = ROOT / "examples/wordpress"
SITE = "https://blog.example.com"
TITLE = "Two hosts"
INSTALLATION = f"weblog_title={TITLE}&user_name=admin&admin_password=test&admin_password2=test&pw_weak=1&admin_email=ops@example.com".replace(" ", "+")
LOGIN = "echo (new mysqli('db', 'wordpress', 'test'))->server_info;"
GREETING = "timeout 10 nc db.blog.mesh 3306 </dev/null 2>&1 | head -c 60 | tr -cd A-Za-z"


@pytest.fixture(scope="module", params=[Docker, Podman])
def mesh(request, tmp_path_factory):
    search_path = engine_path()
    install_pebble()
    for name in wordpress_images.IMAGES:
        wordpress_images.archive(name)

    with Mesh(tmp_path_factory.mktemp("mesh")) as mesh:
        mesh.pebble = Pebble(mesh)
        mesh.engines = [add_host(mesh, name, request.param, search_path, ["blog/*", "shop/*", "public"]) for name in "ab"]
        try:
            yield mesh
        finally:
            for engine in mesh.engines:
                engine.remove_all()


def compose(engine, *arguments):
    engine.host.run("env", "DB_PASSWORD=test", "docker-compose", "--file", EXAMPLE / "compose.yaml", *arguments)


def wait_for_site(mesh, host):
    until(f"{host.name} serves the site", lambda: TITLE in mesh.pebble.curl(host, f"{SITE}/?feed=rss2").stdout)


def test_site_is_served_over_https_on_both_hosts(mesh):
    a, b = mesh.engines
    wordpress_images.load(a, "mariadb")
    mesh.pebble.point("blog.example.com", b.host)
    for engine in a, b:
        wordpress_images.load(engine, "wordpress")
        engine.host.write("/etc/starling/conf.d/ingress.toml", (EXAMPLE / "ingress.toml").read_text() + mesh.pebble.keys_for(engine.host))
        engine.host.run("starling", "reload")

    compose(a, "--profile=database", "up", "--detach")
    compose(b, "up", "--detach")
    until("the installer responds", lambda: "weblog_title" in mesh.pebble.curl(b.host, f"{SITE}/wp-admin/install.php?step=1").stdout)
    until("it is installed", lambda: "wp-login.php" in mesh.pebble.curl(b.host, f"{SITE}/wp-admin/install.php?step=2", "--data", INSTALLATION).stdout)

    # Only the container of the second host is left, so it reaches `db` across hosts.
    compose(a, "stop", "wordpress")
    for engine in a, b:
        wait_for_site(mesh, engine.host)
        assert TITLE in mesh.pebble.curl(engine.host, "http://blog.example.com/?feed=rss2", "--location").stdout
        assert engine.host.problems("sites") + engine.host.problems("containers") == ""
    compose(a, "start", "wordpress")


def test_no_other_project_reaches_the_database(mesh):
    b = mesh.engines[1]
    b.start_container("neighbour", {"enable": "true", "service": "tool.blog"}, "--network=blog_default")
    b.start_container("stranger", {"enable": "true", "service": "web.shop"}, "--network=blog_default")

    until("its own project gets a greeting", lambda: "MariaDB" in b.run("exec", "neighbour", "sh", "-c", GREETING))
    until("the other one is in the mesh", lambda: "wget" not in b.get("stranger", "http://wordpress.blog.mesh/readme.html")[:4])
    assert "MariaDB" not in b.run("exec", "stranger", "sh", "-c", GREETING)
    for engine in mesh.engines:
        assert "MariaDB" not in engine.host.run("busybox", "sh", "-c", GREETING)
    b.remove("neighbour", "stranger")


def test_site_returns_after_reboots_in_either_order(mesh):
    for order in mesh.engines, mesh.engines[::-1]:
        certificates = mesh.pebble.certificates()
        for engine in order:
            shut_down(engine)
        for engine in order:
            boot(engine)

        for engine in order:
            engine.host.wait_for_endpoints("wordpress.blog", 2)
            wait_for_site(mesh, engine.host)
        until("the second host reaches the database", lambda: mesh.engines[1].run("exec", "blog-wordpress-1", "php", "-r", LOGIN), CommandFailed)
        assert mesh.pebble.certificates() == certificates

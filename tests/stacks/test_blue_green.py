import contextlib
import http.client
import signal

import pytest
import web
from testnet import MAX_WAIT_SECONDS, Repeating, until

BLUE_PORT = 8081
GREEN_PORT = 8082


def register(instance, port):
    return f"starling register web --instance {instance} --address 127.0.0.1:{port} --port 80 --health /healthz".split()


def client(keep_alive):
    """Sends POST requests, which the mesh may not repeat. Any failure fails the test."""
    connection = http.client.HTTPConnection("web.mesh", timeout=MAX_WAIT_SECONDS)

    def post():
        connection.request("POST", "/orders", b"order")
        response = connection.getresponse()
        body = response.read().decode()
        assert response.status == 200, body
        if not keep_alive:
            connection.close()
        return body

    return Repeating(post, interval=0.01)


def responders(clients):
    return {name for running in clients for name in running.next_results(20)}


@pytest.fixture(scope="module")
def server(mesh):
    for name, service in ("a", "web"), ("b", "app"), ("c", "app"):
        mesh.add(name, [service]).start_agent()
    return mesh["a"]


@pytest.fixture
def clients(mesh, server):
    """Load on the blue copy from all three hosts, over persistent and new connections."""
    web.start_nginx(server, "blue", BLUE_PORT)
    server.run(*register("blue", BLUE_PORT))

    with contextlib.ExitStack() as stack:
        clients = []
        for host in mesh.hosts.values():
            until("blue responds", lambda host=host: web.request(host, "http://web.mesh/") == (200, "blue"), web.ERRORS)
            with host.network():
                clients += [stack.enter_context(client(keep_alive)) for keep_alive in (True, False)]
        yield clients

    print(sum(len(finished.results) for finished in clients), "requests")
    server.stop("green")


def start_green_late(server, clients, instance):
    registration = server.start("register", *register(instance, GREEN_PORT))
    assert responders(clients) == {"blue"}

    web.start_nginx(server, "green", GREEN_PORT)
    assert registration.wait(MAX_WAIT_SECONDS) == 0


def stop_blue(server, clients):
    until("blue is idle", lambda: responders(clients) == {"green"})
    server.stop("blue", signal.SIGQUIT)
    assert responders(clients) == {"green"}


def test_replacing_an_instance_fails_no_request(server, clients):
    start_green_late(server, clients, instance="blue")
    stop_blue(server, clients)


def test_two_instances_side_by_side_fail_no_request(mesh, server, clients):
    start_green_late(server, clients, instance="green")
    until("both copies serve", lambda: responders(clients) == {"blue", "green"})
    for instance in "blue", "green":
        assert web.request(mesh["b"], f"http://{instance}.web.default.mesh/") == (200, instance)

    server.run("starling", "deregister", "web", "--instance", "blue")
    stop_blue(server, clients)

"""Linked meshes with equal address ranges and names, 80 ms apart. East is behind NAT, and dials west. `-s` shows the measured times.

A reference such as linkerd/linkerd2#6569 names the report of another mesh from which a case comes.
"""

import base64
import collections
import contextlib
import json
import secrets
import signal
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import link_programs
import psycopg2
import pytest
from link_clients import Load, call, connect, send
from link_sites import GATEWAYS, LINK_PORT, PUBLIC_NAME, ROUND_TRIP, Internet, Site
from mesh import STARLING, Mesh
from testnet import MAX_WAIT_SECONDS, CommandFailed, until
from testnet.installing import install_packages
from testnet.releases import PREVIOUS, released

LONGEST_NAME = "s" * 63
# The hosts `a` and `b` of both meshes run these.
SERVICES = {
    "orders.shop": {},
    "billing.shop": {},
    "cart.shop": {"split_by": "cookie:session"},
    "profile.shop": {"split_by": "caller"},
    "pricing.shop": {"protocol": "grpc"},
    "echo.shop": {"protocol": "tcp"},
    f"{LONGEST_NAME}.shop": {},
}
SHARED = [service for service in SERVICES if service != "billing.shop"]
ORDERS = "orders.shop-at-west"
MAX_ATTEMPTS = 3
POSTGRES = max(Path("/usr/lib/postgresql").glob("*/bin"))


def link_to(other, imports=SHARED, exports=SHARED, callers=("front.shop",)):
    spec = {
        "fingerprint": other.fingerprint,
        "gateways": ["gw-*"],
        "dial": [f"{PUBLIC_NAME}:{LINK_PORT}"] if other.name == "west" else [],
        "imports": imports,
        "exports": [{"service": service, "from": callers} for service in exports],
    }
    return {"apiVersion": "starling/v1", "kind": "MeshLink", "metadata": {"name": other.name}, "spec": spec}


def orders_route(*namespaces):
    """Splits the requests for orders.shop evenly between the `orders` of these namespaces."""
    backends = [{"name": "orders", "namespace": namespace, "port": 80} for namespace in namespaces]
    spec = {"parentRefs": [{"group": "", "kind": "Service", "name": "orders"}], "rules": [{"backendRefs": backends}]}
    return {"apiVersion": "gateway.networking.k8s.io/v1", "kind": "HTTPRoute", "metadata": {"name": "orders", "namespace": "shop"}, "spec": spec}


def report(host, *command):
    return json.loads(host.run("starling", *command, "-o", "json"))


def wait_for_status(host, service, status=200, path="/"):
    def has_status():
        result = call(host, service, path)
        assert result.status == status, result
        return result

    return until(f"{service} responds with {status}", has_status, AssertionError, interval=0.05)


def wait_for_link(one, other):
    def peers(near, far):
        return [gateway["peers"] for gateway in report(near.front, "links", far.name)[0]["gateways"]]

    for near, far in (one, other), (other, one):
        until(f"each gateway of {near.name} has both peers", lambda near=near, far=far: peers(near, far) == [GATEWAYS, GATEWAYS])
        near.front.wait_for_endpoints(f"orders.shop-at-{far.name}", ready=2)


def assert_no_get_failed_and_no_post_ran_twice(load, site):
    runs = site.runs()
    assert not load.failures("GET")
    for result in load.calls:
        assert (result.status == 200) <= runs[result.id] <= (1 if result.method == "POST" else MAX_ATTEMPTS), result
    print(f"\n{len(load.failures())} of {len(load.calls) // 2} POST requests to {site.name} failed; slowest GET {load.slowest('GET'):.1f} s, POST {load.slowest('POST'):.1f} s")


@contextlib.contextmanager
def killed(*hosts):
    for host in hosts:
        host.stop("agent", signal.SIGKILL)
    try:
        yield
    finally:
        for host in hosts:
            host.start_agent()


@contextlib.contextmanager
def configured(hosts, setting):
    path = "/etc/starling/conf.d/setting.toml"
    with killed(*hosts):
        for host in hosts:
            host.write(path, setting)
    try:
        yield
    finally:
        with killed(*hosts):
            for host in hosts:
                host.path(path).unlink()


@contextlib.contextmanager
def without_gateways(name, west, east, service):
    """Calls must take the other gateway of each mesh."""
    wait_for_link(west, east)
    with west.cut(name), east.cut(name):
        east.front.wait_for_endpoints(service, ready=1)
        yield


@contextlib.contextmanager
def echo_connection(near, far):
    with near.front.network():
        connection = socket.create_connection((f"echo.shop-at-{far.name}.mesh", 80), MAX_WAIT_SECONDS)
    with connection:
        assert_echoes(connection)
        yield connection


def assert_echoes(connection):
    data = secrets.token_bytes(50_000)
    connection.sendall(data)
    with connection.makefile("rb") as reader:
        assert reader.read(len(data)) == data


def assert_echoes_much(connection):
    """Enough for both directions to move to TCP."""
    data = secrets.token_bytes(24 << 20)
    with ThreadPoolExecutor() as pool, connection.makefile("rb") as reader:
        pool.submit(connection.sendall, data)
        assert reader.read(len(data)) == data


def moved_streams(site):
    metrics = "".join(gateway.run("curl", "--fail", "http://127.0.0.1:4191/metrics") for gateway in site.gateways)
    return sum(int(line.split()[1]) for line in metrics.splitlines() if line.startswith("starling_tcp_handovers_total"))


def take_over(host):
    """Returns once the retired process has exited."""
    retired = host.programs.pop("agent")
    host.start("agent", "starling", "agent", "--take-over")
    assert retired.wait(MAX_WAIT_SECONDS) == 0


def carriers(near, far):
    return {carrier for gateway in report(near.front, "links", far.name)[0]["gateways"] for carrier in gateway["carriers"]}


@pytest.fixture(scope="module")
def previous():
    return released(PREVIOUS)


@pytest.fixture(scope="module")
def too_old():
    """The only refused release that has links."""
    return released("0.4.0")


@pytest.fixture(scope="module")
def internet(tmp_path_factory, previous, too_old):
    """Depends on the releases, whose build needs the network of the machine."""
    install_packages("dnsmasq-base")
    with Internet(tmp_path_factory.mktemp("links")) as internet:
        yield internet


@pytest.fixture(scope="module")
def sites(internet):
    with Site("west", internet, 10) as west, Site("east", internet, 20) as east:
        west.start(listens=True)
        west.expose_gateways(11, 12)
        east.start()
        for site in west, east:
            for name in "ab":
                site.add_server(name, SERVICES)

        west.apply(link_to(east))
        start = time.monotonic()
        east.apply(link_to(west))
        wait_for_status(east.front, ORDERS)
        print(f"\nfirst successful call: {time.monotonic() - start:.1f} s after the start of the second apply")

        yield west, east


@pytest.fixture
def west(sites):
    return sites[0]


@pytest.fixture
def east(sites):
    """Restores the link after whatever the previous test did."""
    west, east = sites
    west.apply(link_to(east))
    east.apply(link_to(west))
    wait_for_link(west, east)
    return east


@pytest.fixture(params=["out-of-nat", "into-nat"])
def direction(request, west, east):
    """The calling and the serving site."""
    return (east, west) if request.param == "out-of-nat" else (west, east)


class TestCalls:
    def test_request_reaches_the_other_mesh_with_a_foreign_caller(self, direction):
        near, far = direction
        assert near["a"].address == far["a"].address
        assert call(near.front, "orders.shop").site == near.name

        start = time.monotonic()
        result = call(near.front, f"orders.shop-at-{far.name}", method="POST")
        assert time.monotonic() - start >= ROUND_TRIP
        assert result.site == far.name
        assert result.received("starling-source") == f"ns/shop-at-{near.name}/svc/front"

    def test_grpc_keeps_its_streams_status_and_deadline(self, direction):
        near, far = direction
        near.front.write("/etc/resolv.conf", "nameserver 127.77.0.53\n")
        result = json.loads(near.front.run(sys.executable, link_programs.__file__, "call", f"pricing.shop-at-{far.name}.mesh:80"))

        assert result["program"].startswith(far.name)
        assert result["echoes"] == ["one", "two", "three"]
        assert result["error"] == ["NOT_FOUND", "no such item"]
        # grpcio rounds its timeout of 60 s up.
        assert 0 < float(result["seconds-left"]) < 61

    def test_both_meshes_record_a_call_under_one_trace_id(self, west, east):
        trace_id = secrets.token_hex(16)
        result = call(east.front, ORDERS, headers={"traceparent": f"00-{trace_id}-{secrets.token_hex(8)}-01"})
        assert trace_id in result.received("traceparent")

        for site, name in (east, ORDERS), (west, "front.shop-at-east"):
            command = ["starling", "trace", trace_id, "--key", site.ca / "admin.key", "-o", "json"]
            until(f"the trace has {name}", lambda site=site, name=name, command=command: name in site.front.run(*command), CommandFailed)

    def test_longest_service_name_works_and_overlong_namespace_is_refused(self, west, east):
        """linkerd/linkerd2#7390"""
        assert call(east.front, f"{LONGEST_NAME}.shop-at-west").site == "west"

        with pytest.raises(CommandFailed, match=r"(?s)spec\.imports\[0\].*63.*shorter name"):
            east.apply(link_to(west, imports=[f"orders.{'n' * 56}"]))
        assert call(east.front, ORDERS).site == "west"


class TestAccess:
    def test_service_that_is_not_exported_is_unreachable(self, west, east):
        """linkerd/linkerd2#4452"""
        billing = "billing.shop-at-west"
        east.apply(link_to(west, imports=list(SERVICES)))
        west.apply(link_to(east, exports=list(SERVICES)))
        wait_for_status(east.front, billing)

        with connect(east.front, f"{billing}.mesh") as connection:
            assert send(connection).site == "west"
            west.apply(link_to(east))
            until("the import is gone", lambda: billing not in east.front.run("starling", "services", "-o", "name"))
            results = [send(connection), call(east.front, billing)]

        for result in results:
            assert result.status != 200 and result.id not in west.runs(), result

    def test_caller_that_the_export_does_not_list_is_denied(self, west, east):
        assert call(east["a"], ORDERS).error == (403, "denied")

        west.apply(link_to(east, callers=["cart.shop"]))
        result = wait_for_status(east.front, ORDERS, 403)
        assert result.id not in west.runs()

        west.apply(link_to(east))
        until("the caller is allowed again", lambda: all(call(east.front, ORDERS).status == 200 for _ in range(10)))

    def test_policy_allows_one_path_to_a_foreign_caller_and_denies_its_local_namesake(self, west, east):
        """linkerd/linkerd2#9848"""
        spec = {"services": ["orders"], "rules": [{"from": [{"service": "front.shop-at-east"}], "to": [{"paths": ["/public"]}]}]}

        with west.applied({"apiVersion": "starling/v1", "kind": "AuthorizationPolicy", "metadata": {"name": "orders", "namespace": "shop"}, "spec": spec}):
            assert call(east.front, ORDERS, "/public").site == "west"
            assert call(east.front, ORDERS, "/private").error == (403, "denied")
            assert call(west.front, "orders.shop", "/public").error == (403, "denied")


class TestBalancing:
    def test_mutual_split_fails_no_request_and_none_crosses_twice(self, west, east):
        """linkerd/linkerd2#6569"""
        with west.applied(orders_route("shop", "shop-at-east")), east.applied(orders_route("shop", "shop-at-west")):
            for near, far in (west, east), (east, west):
                with Load(near.front, "orders.shop") as load:
                    load.run_for(2)

                paths = {(result.site, result.received("starling-source")) for result in load.calls}
                assert paths == {(near.name, "ns/shop/svc/front"), (far.name, f"ns/shop-at-{near.name}/svc/front")}

    def test_requests_of_one_connection_spread_over_all_far_instances(self, west, east):
        """istio/istio#31549"""
        with connect(east.front, f"{ORDERS}.mesh") as connection:
            connection.connect()
            connection.auto_open = False

            def is_spread():
                counts = collections.Counter(send(connection).program for _ in range(20))
                return min(counts["west/a"], counts["west/b"]) >= 7

            # As within one mesh, the slow responses of earlier tests bias the balancer for some seconds.
            until("each instance gets over a third of the requests", is_spread)

    def test_cookie_keeps_its_instance_through_either_gateway(self, west, east):
        """istio/istio#60985"""
        cart = "cart.shop-at-west"
        with Load(east.front, cart, "/login") as logins:
            logins.run_for(1)
        assert {login.program for login in logins.calls} == {"west/a", "west/b"}

        for gateway in GATEWAYS:
            with without_gateways(gateway, west, east, cart):
                for login in logins.calls[::2]:
                    cookies = "; ".join(cookie.split(";")[0] for cookie in login.headers.get_all("set-cookie"))
                    assert call(east.front, cart, headers={"cookie": cookies}).program == login.program

    def test_split_by_caller_agrees_through_both_gateways(self, west, east):
        profile = "profile.shop-at-west"
        west.apply(link_to(east, callers=["front.shop", "unknown"]))
        hosts = [east.front, east["a"], east["b"]]
        clients = [(host, {}) for host in hosts] * 3 + [(east.front, {"x-forwarded-for": f"192.0.2.{number}"}) for number in range(20)]

        choices = []
        for gateway in GATEWAYS:
            with without_gateways(gateway, west, east, profile):
                choices.append([call(host, profile, headers=headers).program for host, headers in clients])

        assert choices[0] == choices[1]
        assert set(choices[0]) == {"west/a", "west/b"}


class TestChanges:
    def test_reapplying_a_link_under_load_fails_no_request(self, west, east):
        """linkerd/linkerd2#8590"""
        with Load(east.front, ORDERS) as load:
            for services in SHARED, list(SERVICES), SHARED:
                west.apply(link_to(east, services, services))
                east.apply(link_to(west, services, services))
                load.run_for(1)

        assert not load.failures()

    def test_one_side_deletes_and_reapplies_its_link_alone(self, direction):
        """hashicorp/consul#16776"""
        near, far = direction
        far.signed("delete", "MeshLink", near.name)
        near.front.wait_for_endpoints(f"orders.shop-at-{far.name}", ready=0)
        assert call(near.front, f"orders.shop-at-{far.name}").status == 503

        far.apply(link_to(near))
        wait_for_link(near, far)
        assert call(near.front, f"orders.shop-at-{far.name}").site == far.name
        assert call(far.front, f"orders.shop-at-{near.name}").site == near.name

    def test_restarting_all_gateways_in_turn_fails_no_request(self, west, east):
        """skupperproject/skupper#940"""
        with Load(east.front, ORDERS) as outward, Load(west.front, "orders.shop-at-east") as inward:
            for gateway in west.gateways + east.gateways:
                gateway.stop("agent")
                gateway.start_agent()
                wait_for_link(west, east)

        for load, site in (outward, west), (inward, east):
            assert not load.failures()
            assert_no_get_failed_and_no_post_ran_twice(load, site)

    def test_postgres_keeps_a_transaction_and_a_listener_while_all_hosts_are_taken_over(self, west, east):
        database = west.add("db", ["db.shop"])
        database.write("/etc/starling/conf.d/db.toml", '[[service]]\nname = "db.shop"\naddress = "127.0.0.1:5432"\nprotocol = "tcp"')
        database.run("install", "-d", "-o", "postgres", "/var/lib/db", "/run/postgresql")
        database.run(POSTGRES / "initdb", "--auth=trust", "--no-sync", "/var/lib/db", user="postgres")
        database.write("/var/lib/db/pg_hba.conf", "host all all 247.0.0.0/8 trust\n")
        database.start("postgres", POSTGRES / "postgres", "-D", "/var/lib/db", user="postgres")
        database.start_agent()
        west.apply(link_to(east, exports=[*SHARED, "db.shop"]))
        east.apply(link_to(west, imports=[*SHARED, "db.shop"]))
        east.front.wait_for_endpoints("db.shop-at-west", ready=2)

        def session():
            with east.front.network():
                return psycopg2.connect(host="db.shop-at-west.mesh", user="postgres", connect_timeout=MAX_WAIT_SECONDS)

        with contextlib.closing(until("PostgreSQL responds", session, psycopg2.OperationalError)) as writer, contextlib.closing(session()) as listener:
            listener.autocommit = True
            listener.cursor().execute("LISTEN upgrades")
            cursor = writer.cursor()
            cursor.execute("CREATE TABLE upgraded (host text)")

            hosts = [east.front, *east.gateways, *west.gateways, database]
            with Load(east.front, ORDERS) as load:
                for host in hosts:
                    take_over(host)
                    cursor.execute("INSERT INTO upgraded VALUES (%s)", [host.name])

            cursor.execute("SELECT pg_notify('upgrades', count(*)::text) FROM upgraded")
            writer.commit()
            until("the notification arrives", lambda: listener.poll() or listener.notifies)

        assert [notification.payload for notification in listener.notifies] == [str(len(hosts))]
        assert not load.failures()

    def test_tcp_connections_survive_the_renewal_of_all_gateway_certificates(self, west, east):
        with echo_connection(east, west) as outward, echo_connection(west, east) as inward, Load(east.front, ORDERS) as load:
            for gateway in west.gateways + east.gateways:
                before = report(gateway, "identity")["not_after"]
                gateway.run("starling", "identity", "--renew")
                assert report(gateway, "identity")["not_after"] != before

            load.run_for(3)
            assert_echoes(outward)
            assert_echoes(inward)

        assert not load.failures()

    def test_link_follows_its_dns_name_to_new_addresses(self, west, east):
        """hashicorp/consul#10132, istio/istio#29359"""
        with killed(*west.gateways):
            west.expose_gateways(13, 14)
            # Otherwise, east would reach the old addresses until its ARP entries expire.
            east.switch.ip("neighbor flush dev wan")
            east.front.wait_for_endpoints(ORDERS, ready=0)

        wait_for_link(west, east)
        assert call(east.front, ORDERS).site == "west"


class TestFailures:
    @pytest.mark.parametrize("fault", ["killed", "disconnected"])
    @pytest.mark.parametrize("gateway", GATEWAYS)
    @pytest.mark.parametrize("side", ["west", "east"])
    def test_losing_one_gateway_fails_no_get_and_repeats_no_post(self, west, east, side, gateway, fault):
        host = (west if side == "west" else east)[gateway]

        with Load(east.front, ORDERS) as outward, Load(west.front, "orders.shop-at-east") as inward:
            with killed(host) if fault == "killed" else host.disconnected():
                outward.run_for(3)
                outward.wait_for_gets()
                inward.wait_for_gets()
            wait_for_link(west, east)

        assert_no_get_failed_and_no_post_ran_twice(outward, west)
        assert_no_get_failed_and_no_post_ran_twice(inward, east)

    def test_call_through_a_killed_dialer_ends_when_it_is_back(self, west, east):
        """The new process has another UDP port, so no stateless reset ends the old connection. The grace exceeds the client's timeout."""
        with configured(west.gateways + east.gateways, 'mesh.outage_grace = "10m"'):
            wait_for_link(west, east)

            with echo_connection(west, east) as connection:
                for gateway in east.gateways:
                    gateway.crash()
                    gateway.start_agent()

                with pytest.raises(ConnectionResetError):
                    connection.recv(1)

    def test_gets_leave_a_far_gateway_that_keeps_the_link_but_loses_its_mesh(self, west, east):
        """The grace exceeds the client's timeout."""
        with configured(west.gateways, 'mesh.outage_grace = "10m"'):
            wait_for_link(west, east)

            with Load(east.front, ORDERS, methods=["GET"]) as load, west.isolated("gw-1"):
                load.run_for(3)
                load.wait_for_gets()

        print(f"\nisolated gateway: the slowest GET took {load.slowest('GET'):.1f} s")
        assert not load.failures()

    def test_crashed_far_host_fails_no_get_and_repeats_no_post(self, west, east):
        with Load(east.front, ORDERS) as load:
            with west["a"].disconnected():
                west["a"].kill_programs()
                load.run_for(3)
                load.wait_for_gets()
            west.start_server(west["a"])

        assert_no_get_failed_and_no_post_ran_twice(load, west)
        until("the host serves again", lambda: call(east.front, ORDERS).program == "west/a")

    def test_route_uses_its_other_backend_when_all_far_gateways_die(self, west, east):
        """linkerd/linkerd-failover#63"""
        with east.applied(orders_route("shop", "shop-at-west")):
            until("the route applies", lambda: call(east.front, "orders.shop").site == "west")

            with contextlib.ExitStack() as outage:
                with Load(east.front, "orders.shop", "/", methods=["GET"]) as during:
                    start = time.monotonic()
                    outage.enter_context(west.cut())
                    outage.enter_context(killed(*west.gateways))
                    east.front.wait_for_endpoints(ORDERS, ready=0)
                    withdrawn = time.monotonic() - start

                with Load(east.front, "orders.shop") as after:
                    after.run_for(1)

        print(f"\nfailover: {withdrawn:.1f} s until the import is unavailable; the slowest GET took {during.slowest('GET'):.1f} s")
        assert not during.failures()
        assert {result.site for result in after.calls} == {"east"}

    def test_gateway_that_loses_the_link_is_avoided_and_named_by_check(self, west, east):
        """kumahq/kuma#1907"""
        with east.cut("gw-2"):
            east.front.wait_for_endpoints(ORDERS, ready=1)
            with Load(east.front, ORDERS) as load:
                load.run_for(1)
            assert not load.failures()

            until("check names the gateway", lambda: "west is down on gw-2" in east.front.problems("links"))

        until("check is satisfied", lambda: not east.front.problems("links"))

    def test_tcp_connection_survives_a_cut_of_five_seconds(self, direction, east):
        with echo_connection(*direction) as connection:
            with east.cut():
                connection.sendall(b"?")
                connection.settimeout(5)
                with pytest.raises(TimeoutError):
                    connection.recv(1)

            connection.settimeout(MAX_WAIT_SECONDS)
            assert connection.recv(1) == b"?"
            wait_for_link(*direction)
            assert_echoes(connection)

    def test_connection_that_has_moved_to_tcp_survives_a_cut_of_twenty_seconds(self, west, east):
        before = moved_streams(west), moved_streams(east)
        with echo_connection(east, west) as connection:
            assert_echoes_much(connection)
            # West's gateway also counts the move of its connection to the serving host.
            assert (moved_streams(west), moved_streams(east)) == (before[0] + 2, before[1] + 1)

            with east.cut():
                connection.sendall(b"?")
                connection.settimeout(20)
                with pytest.raises(TimeoutError):
                    connection.recv(1)

            connection.settimeout(MAX_WAIT_SECONDS)
            assert connection.recv(1) == b"?"
            assert_echoes(connection)

    def test_large_transfer_stays_on_quic_while_tcp_is_blocked(self, west, east):
        with west.cut(match="meta l4proto tcp"), echo_connection(west, east) as connection:
            assert_echoes_much(connection)

    def test_connect_waits_while_the_link_is_cut(self, west, east):
        def times_out():
            try:
                with west.front.network(), socket.create_connection(address, 2) as connection:
                    connection.sendall(b"x")
            except TimeoutError:
                return True
            return False

        with echo_connection(west, east) as connection:
            address = connection.getpeername()
        with east.cut():
            until("connect() waits", times_out)
        wait_for_link(west, east)

        with echo_connection(west, east) as connection:
            assert_echoes(connection)

    def test_cut_of_twenty_seconds_fails_no_request(self, west, east):
        with Load(east.front, ORDERS) as outward, Load(west.front, "orders.shop-at-east") as inward:
            with east.cut():
                outward.run_for(20)
            wait_for_link(west, east)

        for load, site in (outward, west), (inward, east):
            assert not load.failures()
            assert_no_get_failed_and_no_post_ran_twice(load, site)

    def test_open_connection_survives_a_smaller_mtu_without_icmp(self, west, east):
        """submariner-io/submariner#1774"""
        with echo_connection(east, west) as connection, west.small_mtu(), east.small_mtu():
            start = time.monotonic()
            assert_echoes(connection)
            print(f"\nsmaller MTU: the first echo took {time.monotonic() - start:.1f} s")

    def test_link_uses_tcp_only_while_udp_is_blocked(self, west, east):
        def connected_addresses(gateway):
            return {line.split()[-1] for line in gateway.run("ss", "-Htn", "state", "established", f"dport = :{LINK_PORT}").splitlines()}

        with west.cut(match="meta l4proto udp"):
            until("all gateways are connected over TCP", lambda: all(len(connected_addresses(gateway)) == 2 for gateway in east.gateways))
            wait_for_link(west, east)

            for near, far in (east, west), (west, east):
                assert wait_for_status(near.front, f"orders.shop-at-{far.name}").site == far.name
                with echo_connection(near, far), Load(near.front, f"orders.shop-at-{far.name}") as load:
                    load.run_for(1)
                assert not load.failures()
            until("`links` shows it", lambda: carriers(east, west) == {"tcp"})

        until("the link is back on QUIC", lambda: carriers(east, west) == {"quic"})

    def test_link_reconnects_after_roots_are_replaced_before_and_during_a_cut(self, west, east):
        """hashicorp/consul#15243"""
        west.replace_root()

        with echo_connection(east, west) as connection, east.cut():
            east.replace_root()
            # The cut outlasts `mesh.outage_grace`, so the gateways need new handshakes.
            with pytest.raises(ConnectionResetError):
                connection.recv(1)

        wait_for_link(west, east)
        assert {report(gateway, "identity")["issuer"] for gateway in west.gateways + east.gateways} == {"root-2"}
        assert call(east.front, ORDERS).site == "west"
        assert call(west.front, "orders.shop-at-east").site == "east"


class TestHub:
    @pytest.fixture(scope="class")
    def north(self, internet, sites):
        """A second spoke of west, behind its own NAT."""
        west, _ = sites
        with Site("north", internet, 30) as north:
            north.start()
            north.add_server("a", SERVICES)
            north.apply(link_to(west))
            with west.applied(link_to(north)):
                wait_for_link(west, north)
                yield north

    def test_spokes_neither_reach_nor_learn_of_each_other(self, west, east, north):
        """hashicorp/consul#882"""

        def states():
            return [(member["id"], member["state"], member["since"]) for site in (west, east, north) for member in report(site.front, "members")]

        before = states()
        with west.applied(orders_route("shop", "shop-at-east", "shop-at-north")), Load(east.front, ORDERS) as of_east, Load(north.front, ORDERS) as of_north:
            until("the hub's own calls follow its route", lambda: call(west.front, "orders.shop").site == "north")
            of_east.run_for(3)

        assert {result.site for result in of_east.calls + of_north.calls} == {"west"}
        assert states() == before

        for spoke, other in (east, north), (north, east):
            for gateway in spoke.gateways:
                assert len(report(gateway, "members")) == len(spoke.hosts)
                assert f"-at-{other.name}" not in gateway.run("starling", "services")

                # The gateway has the hub's MeshLink for its own mesh, and not the other one.
                files = gateway.path("/var/lib/starling/links").rglob("*documents*")
                stored = b"".join(base64.b64decode(line) for file in files for line in file.read_text().splitlines() if not line.startswith("#"))
                assert spoke.fingerprint.encode() in stored
                assert other.fingerprint.encode() not in stored

    def test_mesh_that_fails_every_request_does_not_affect_another_link(self, west, east, north):
        """kumahq/kuma#8297"""
        with Load(west.front, "orders.shop-at-north", "/fail") as failing, Load(west.front, "orders.shop-at-east") as healthy:
            healthy.run_for(4)

        assert not healthy.failures()
        assert {result.status for result in failing.calls} == {503}

        runs = north.runs()
        assert max(runs[result.id] for result in failing.calls if result.method == "POST") == 1
        assert max(runs[result.id] for result in failing.calls) <= MAX_ATTEMPTS


@contextlib.contextmanager
def linked(site, west, number, listens):
    """Starts a site, and links it with west. If it listens, west dials the two addresses after `number`."""
    site.start(listens)
    site.add_server("a", SERVICES)
    to_site = link_to(site)
    to_west = link_to(west)
    if listens:
        to_site["spec"]["dial"] = [f"{address}:{LINK_PORT}" for address in site.forward_link_ports(number + 1, number + 2)]
        to_west["spec"]["dial"] = []

    site.apply(to_west)
    with west.applied(to_site):
        yield


class TestReleased:
    def test_nodes_of_the_previous_release_call_imports_and_serve_exports(self, west, east, previous):
        services = {"stock.shop": {}, "stock-tcp.shop": {"protocol": "tcp", "address": f"127.0.0.1:{link_programs.PORTS['http']}"}}
        west.add_server("old", services, previous)
        old = east.add_caller("old", previous)
        west.apply(link_to(east, exports=[*SHARED, *services]))
        east.apply(link_to(west, imports=[*SHARED, *services]))

        for service in services:
            old.wait_for_endpoints(f"{service}-at-west", ready=2)
            assert call(old, f"{service}-at-west", method="POST").program == "west/old"
        assert call(old, "stock.shop-at-west").received("starling-source") == "ns/shop-at-east/svc/front"

        with Load(old, "stock.shop-at-west") as load, killed(west["gw-1"]):
            load.run_for(3)
            load.wait_for_gets()
        assert_no_get_failed_and_no_post_ran_twice(load, west)

    @pytest.mark.parametrize(("name", "number", "listens"), [("south", 40, False), ("coast", 50, True)], ids=["dialer", "listener"])
    def test_linked_mesh_upgrades_and_rolls_back_under_load(self, internet, west, east, previous, name, number, listens):
        with Site(name, internet, number, previous) as site, linked(site, west, number, listens):
            wait_for_link(west, site)

            with (
                echo_connection(site, west) as outward,
                echo_connection(west, site) as inward,
                Load(site.front, ORDERS) as to_west,
                Load(west.front, f"orders.shop-at-{name}") as from_west,
            ):
                for binary in STARLING, previous:
                    for host in site.hosts.values():
                        host.install_program(binary)
                        take_over(host)
                        host.run("starling", "capture", "install")
                        assert_echoes(outward)
                        assert_echoes(inward)

                assert_echoes_much(outward)
                assert_echoes_much(inward)

            for load, server in (to_west, west), (from_west, site):
                assert not load.failures()
                assert_no_get_failed_and_no_post_ran_twice(load, server)

    def test_previous_release_without_bulk_connections_is_not_taken_for_an_old_one(self, internet, west, previous):
        with Site("moor", internet, 80, previous, gateway_settings='mesh.carrier = "quic"') as site, linked(site, west, 80, listens=False):
            wait_for_link(west, site)
            assert wait_for_status(west.front, "orders.shop-at-moor").site == "moor"

    @pytest.mark.parametrize(("name", "number", "listens"), [("hill", 60, False), ("lake", 70, True)], ids=["dialer", "listener"])
    def test_old_gateways_are_refused_until_their_upgrade(self, internet, west, east, too_old, name, number, listens):
        with Site(name, internet, number, too_old) as site, Load(east.front, ORDERS) as other_link, linked(site, west, number, listens):
            for gateway in west.gateways:
                until("check names the cause", lambda gateway=gateway: "0.5.0 or later" in gateway.attempt("starling", "check", "-o", "json").stdout)

            until("`links` names the cause", lambda: "0.5.0 or later" in west.front.attempt("starling", "links", name).stdout)
            assert report(west.front, "links", name)[0]["state"] == "down"
            for near, far in (site, west), (west, site):
                result = call(near.front, f"orders.shop-at-{far.name}")
                assert result.status != 200 and result.id not in far.runs(), result

            site.upgrade_with_full_stop()
            wait_for_link(west, site)
            for near, far in (site, west), (west, site):
                assert wait_for_status(near.front, f"orders.shop-at-{far.name}").site == far.name

        assert not other_link.failures()

    def test_mesh_without_links_has_no_more_sockets_than_the_previous_release(self, tmp_path, previous):
        def sockets(binary, name):
            """Counts the TCP and UDP sockets by their port, with all ephemeral ports as one."""
            (tmp_path / name).mkdir()
            with Mesh(tmp_path / name, ca_binary=binary) as mesh:
                hosts = [mesh.add(gateway, ["*/*"], binary=binary) for gateway in GATEWAYS]
                for host in hosts:
                    host.start_agent()
                until("the hosts have joined", lambda: len(report(hosts[0], "members")) == 2)

                rows = [line.split() for line in hosts[0].run("ss", "-Hlntu").splitlines()]
                return collections.Counter((row[0], min(int(row[4].rpartition(":")[2]), 32768)) for row in rows)

        current = sockets(STARLING, "current")
        assert current["udp", 7947]
        assert current <= sockets(previous, "previous")

"""Cases for toxiproxy-python, against a server at the client's default address."""

import importlib
import json
import socket
import time
import unittest

# The package has no types.
toxiproxy, errors = map(importlib.import_module, ("toxiproxy", "toxiproxy.exceptions"))


class Cases(unittest.TestCase):
    def setUp(self) -> None:
        self.listener = self.enterContext(socket.create_server(("127.0.0.1", 0)))
        self.upstream = f"localhost:{self.listener.getsockname()[1]}"
        self.api = toxiproxy.Toxiproxy()
        self.api.update_api_consumer("127.0.0.1", 8474)
        self.api.destroy_all()
        self.proxy = self.api.create(name="db", upstream=self.upstream)

    def connect(self) -> tuple[socket.socket, socket.socket]:
        """The client's and the server's end of a connection through the proxy."""
        client = self.enterContext(socket.create_connection(self.proxy.listen.split(":")))
        return client, self.enterContext(self.listener.accept()[0])

    def transfer(self, data: bytes) -> tuple[bytes, float]:
        """Sends data downstream and closes. Returns the received data and the seconds until its end."""
        client, server = self.connect()
        start = time.monotonic()
        server.sendall(data)
        server.close()
        with client.makefile("rb") as stream:
            return stream.read(), time.monotonic() - start

    def assert_delayed(self, toxic: str, **attributes: int) -> None:
        self.proxy.add_toxic(type=toxic, attributes=attributes)
        self.assertEqual(self.proxy.get_toxic(f"{toxic}_downstream").attributes, attributes)
        data, seconds = self.transfer(bytes(range(200)))
        self.assertEqual(data, bytes(range(200)))
        self.assertGreater(seconds, 0.15)

    def test_server_runs_and_has_version_2(self) -> None:
        self.assertTrue(self.api.running())
        self.assertRegex(json.loads(self.api.version())["version"], r"^2\.")

    def test_proxy_is_found_until_it_is_destroyed(self) -> None:
        self.assertEqual(vars(self.api.get_proxy("db")), vars(self.proxy))
        self.assertTrue(self.api.destroy(self.proxy))
        self.assertEqual(self.api.proxies(), {})
        self.assertRaises(errors.NotFound, self.proxy.destroy)

    def test_disabled_proxy_keeps_its_listen_name(self) -> None:
        proxy = self.api.create(name="off", upstream=self.upstream, listen="localhost:2200", enabled=False)
        self.assertEqual((proxy.listen, proxy.enabled), ("localhost:2200", False))

    def test_down_refuses_connections_and_keeps_the_port(self) -> None:
        with self.proxy.down():
            self.assertRaises(ConnectionRefusedError, self.connect)
        self.assertEqual(self.transfer(b"up")[0], b"up")

    def test_populate_moves_a_proxy(self) -> None:
        [self.proxy] = self.api.populate([{"name": "db", "upstream": self.upstream, "listen": "localhost:2201"}])
        self.assertEqual((self.proxy.listen, self.transfer(b"moved")[0]), ("127.0.0.1:2201", b"moved"))

    def test_reset_enables_and_removes_toxics(self) -> None:
        self.proxy.disable()
        self.proxy.add_toxic(type="timeout")
        self.assertTrue(self.api.reset())
        self.assertEqual((self.proxy.toxics(), self.transfer(b"up")[0]), ({}, b"up"))

    def test_bad_toxics_raise_the_errors_of_the_client(self) -> None:
        self.proxy.add_toxic(type="latency")
        self.assertRaises(errors.ProxyExists, self.proxy.add_toxic, type="latency")
        self.assertRaises(errors.InvalidToxic, self.proxy.add_toxic, type="lag")
        self.assertRaises(errors.InvalidToxic, self.proxy.add_toxic, type="latency", stream="both")
        self.assertRaises(errors.NotFound, self.proxy.destroy_toxic, "absent")

    def test_latency_delays(self) -> None:
        self.assert_delayed("latency", latency=200, jitter=10)

    def test_bandwidth_delays(self) -> None:
        self.assert_delayed("bandwidth", rate=1)

    def test_slow_close_delays(self) -> None:
        self.assert_delayed("slow_close", delay=200)

    def test_slicer_delays(self) -> None:
        self.assert_delayed("slicer", average_size=8, size_variation=2, delay=10_000)

    def test_loss_delays(self) -> None:
        self.assert_delayed("loss", percent=100, delay=200)

    def test_limit_data_truncates(self) -> None:
        self.proxy.add_toxic(type="limit_data", attributes={"bytes": 3})
        self.assertEqual(self.transfer(b"abcdef")[0], b"abc")

    def test_timeout_closes(self) -> None:
        self.proxy.add_toxic(type="timeout", attributes={"timeout": 50})
        self.assertEqual(self.connect()[0].recv(1), b"")

    def test_reset_peer_resets(self) -> None:
        self.proxy.add_toxic(type="reset_peer")
        self.assertRaises(ConnectionResetError, self.transfer, b"a")

    def test_destroyed_toxic_releases_its_data(self) -> None:
        client, server = self.connect()
        self.proxy.add_toxic(type="latency", name="hold", stream="upstream", attributes={"latency": 3_600_000})
        client.sendall(b"a")
        self.assertTrue(self.proxy.destroy_toxic("hold"))
        self.assertEqual(server.recv(1), b"a")


if __name__ == "__main__":
    socket.setdefaulttimeout(30)
    unittest.main()

"""The programs of bench_long_paths.py. `serve` runs the servers, and `fetch PROTOCOL ADDRESS BYTES COUNT` prints the seconds of each transfer."""

import contextlib
import http.client
import json
import socket
import socketserver
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import grpc

PORTS = {"http": 9080, "grpc": 9081, "tcp": 9082}
CHUNK = 1 << 20


class Dump(socketserver.StreamRequestHandler):
    def handle(self):
        with contextlib.suppress(ValueError):
            for _ in range(int(self.rfile.readline()) // CHUNK):
                self.wfile.write(bytes(CHUNK))


class Download(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self):
        size = int(self.path.split("/")[1])
        self.send_response(200)
        self.send_header("content-length", size)
        self.end_headers()
        self.wfile.write(bytes(size))

    def log_message(self, *_):
        pass


class GrpcDownloads(grpc.GenericRpcHandler):
    """The name of a method is the size of its response."""

    def service(self, details):
        return grpc.unary_unary_rpc_method_handler(lambda *_: bytes(int(details.method.split("/")[-1])))


def serve():
    server = grpc.server(ThreadPoolExecutor(2), [GrpcDownloads()])
    server.add_insecure_port(f"0.0.0.0:{PORTS['grpc']}")
    server.start()

    threading.Thread(target=ThreadingHTTPServer(("", PORTS["http"]), Download).serve_forever).start()
    socketserver.ThreadingTCPServer(("", PORTS["tcp"]), Dump).serve_forever()


def tcp_client(address, size):
    def transfer():
        with socket.create_connection(address.split(":")) as connection:
            connection.sendall(b"%d\n" % size)
            return sum(map(len, iter(lambda: connection.recv(CHUNK), b"")))

    return transfer


def http_client(address, size):
    connection = http.client.HTTPConnection(address)

    def transfer():
        connection.request("GET", f"/{size}/file")
        return len(connection.getresponse().read())

    return transfer


def grpc_client(address, size):
    method = grpc.insecure_channel(address, [("grpc.max_receive_message_length", -1)]).unary_unary(f"/bench.Files/{size}")
    return lambda: len(method(b"", timeout=120))


def fetch(protocol, address, size, count):
    transfer = {"tcp": tcp_client, "http": http_client, "grpc": grpc_client}[protocol](address, int(size))
    seconds = []
    for _ in range(int(count)):
        start = time.monotonic()
        assert transfer() == int(size)
        seconds.append(time.monotonic() - start)
    print(json.dumps(seconds))


if __name__ == "__main__":
    {"serve": serve, "fetch": fetch}[sys.argv[1]](*sys.argv[2:])

"""The programs of test_links.py: `serve NAME` runs the servers of a host, and `call TARGET` is a gRPC client."""

import json
import socketserver
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import grpc

PORTS = {"http": 8080, "grpc": 8081, "tcp": 8082}
# A fault under load then meets several requests that have reached their program.
WORK_SECONDS = 0.3


class Http(BaseHTTPRequestHandler):
    """Logs the ID of each request before it works on it. The response has the program's name and the request's headers."""

    protocol_version = "HTTP/1.1"
    # Headers and body leave in one write. No proxy can repeat a request whose response has begun.
    wbufsize = -1

    def do_GET(self):
        sys.stdout.write(f"{self.headers['x-id']}\n")
        sys.stdout.flush()
        self.rfile.read(int(self.headers.get("content-length", 0)))
        if self.path == "/work":
            time.sleep(WORK_SECONDS)

        body = json.dumps({"program": self.server.name, **self.headers}).encode()
        self.send_response(503 if self.path == "/fail" else 200)
        self.send_header("content-length", len(body))
        if self.path == "/login":
            self.send_header("set-cookie", f"session={self.headers['x-id']}; Path=/")
        self.end_headers()
        self.wfile.write(body)

    do_POST = do_GET

    def log_message(self, *_):
        pass


class HttpServer(ThreadingHTTPServer):
    request_queue_size = 128


class Echo(socketserver.BaseRequestHandler):
    def handle(self):
        while data := self.request.recv(65536):
            self.request.sendall(data)


class EchoServer(socketserver.ThreadingTCPServer):
    allow_reuse_address = True


def serve(name):
    def quote(item, context):
        if item != b"bread":
            context.abort(grpc.StatusCode.NOT_FOUND, "no such item")
        context.set_trailing_metadata([("seconds-left", str(context.time_remaining()))])
        return name.encode()

    methods = {"Quote": grpc.unary_unary_rpc_method_handler(quote), "Echo": grpc.stream_stream_rpc_method_handler(lambda messages, _: messages)}
    pricing = grpc.server(ThreadPoolExecutor(4), [grpc.method_handlers_generic_handler("shop.Pricing", methods)])
    pricing.add_insecure_port(f"127.0.0.1:{PORTS['grpc']}")
    pricing.start()

    threading.Thread(target=EchoServer(("127.0.0.1", PORTS["tcp"]), Echo).serve_forever).start()

    server = HttpServer(("127.0.0.1", PORTS["http"]), Http)
    server.name = name
    server.serve_forever()


def call(target):
    channel = grpc.insecure_channel(target, [("grpc.enable_retries", 0)])
    quote = channel.unary_unary("/shop.Pricing/Quote")
    program, response = quote.with_call(b"bread", timeout=60)
    error = quote.future(b"gold", timeout=60).exception()

    # Each message waits for the echo of the previous one, so both directions must stream.
    turn = threading.Semaphore()
    messages = (word for word in (b"one", b"two", b"three") if turn.acquire())
    echoes = []
    for echo in channel.stream_stream("/shop.Pricing/Echo")(messages, timeout=60):
        echoes.append(echo.decode())
        turn.release()

    print(json.dumps({"program": program.decode(), "error": [error.code().name, error.details()], "echoes": echoes, **dict(response.trailing_metadata())}))


if __name__ == "__main__":
    {"serve": serve, "call": call}[sys.argv[1]](sys.argv[2])

"""The least of HTTP/1.1, so that a measurement is of what lies between."""
import http.server
import socket
import threading

BODY = b"x" * 128


class Application(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    wbufsize = 4096  # an answer is one write

    def do_GET(self):
        self.send_response_only(200)
        self.send_header("content-type", "text/plain")
        self.send_header("content-length", str(len(BODY)))
        self.end_headers()
        self.wfile.write(BODY)

    def log_message(self, *_):
        pass


def serve():
    """The port of an application that serves until the program ends."""
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Application)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server.server_port


class Client:
    """One connection, one request at a time."""

    def __init__(self, port):
        self.stream = socket.create_connection(("127.0.0.1", port), timeout=60)
        self.stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def get(self):
        """Was it answered?"""
        self.stream.sendall(b"GET /item/7?full=1 HTTP/1.1\r\nhost: orders.mesh\r\nuser-agent: bench/1.0\r\naccept: */*\r\naccept-encoding: gzip\r\n\r\n")
        answer = b""
        while not answer.endswith(BODY):
            piece = self.stream.recv(65_536)
            if not piece:
                raise ConnectionError(f"the node hung up after {answer!r}")
            answer += piece
            # An error response has another body.
            if not b"HTTP/1.1 200".startswith(answer[:12]):
                return False
        return True


def answers(port):
    try:
        return Client(port).get()
    except OSError:
        return False

"""web.py ADDRESS:PORT TEXT: responds to each GET with TEXT; {source}, {peer} and {path} in it are those of the request."""

import http.server
import socket
import sys

address, port = sys.argv[1].rsplit(":", 1)


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        source = self.headers.get("starling-source", "nobody")
        body = sys.argv[2].format(source=source, peer=self.client_address[0], path=self.path).encode()
        self.send_response(200)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        pass


class Server(http.server.ThreadingHTTPServer):
    address_family = socket.AF_INET6 if ":" in address else socket.AF_INET
    request_queue_size = 1024


Server((address.strip("[]"), int(port)), Handler).serve_forever()

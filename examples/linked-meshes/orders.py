"""orders.py MESH PORT: responds with the name of its mesh, and the caller that the mesh has verified."""

import http.server
import sys


class Orders(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        body = f"orders in {sys.argv[1]}, called by {self.headers['starling-source']}".encode()
        self.send_response(200)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


http.server.ThreadingHTTPServer(("127.0.0.1", int(sys.argv[2])), Orders).serve_forever()

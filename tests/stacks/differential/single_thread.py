"""Python's `http.server`, which serves one connection at a time, and keeps it alive unless its client closes it."""

import asyncio
from http.server import BaseHTTPRequestHandler, HTTPServer

from .transport import Handler


class Server(HTTPServer):
    request_queue_size = 1024


async def serve(port: int, handler: Handler) -> None:
    loop = asyncio.get_running_loop()

    async def work(request_id: int) -> int:
        async with handler(request_id, None) as response:
            return response.status

    class RequestHandler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_GET(self) -> None:
            status = asyncio.run_coroutine_threadsafe(work(int(self.path.partition("?id=")[2])), loop).result()
            self.send_response_only(status)
            self.send_header("Content-Length", "0")
            self.end_headers()

    with Server(("0.0.0.0", port), RequestHandler) as server:
        await asyncio.to_thread(server.serve_forever)

"""traced.py ADDRESS: an HTTP server with the OpenTelemetry SDK and its default sampler.

`/call/ADDRESS` calls that address first. Each span that the SDK records is printed as a line of JSON, before the response is sent.
"""

import json
import sys
import urllib.request
from http.server import BaseHTTPRequestHandler, HTTPServer

from opentelemetry import propagate
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import ConsoleSpanExporter, SimpleSpanProcessor


def line(span: ReadableSpan) -> str:
    return json.dumps(json.loads(span.to_json())) + "\n"


PROVIDER = TracerProvider()
PROVIDER.add_span_processor(SimpleSpanProcessor(ConsoleSpanExporter(formatter=line)))
TRACER = PROVIDER.get_tracer("traced")


def call(url: str) -> None:
    with TRACER.start_as_current_span("client"):
        headers: dict[str, str] = {}
        propagate.inject(headers)
        urllib.request.urlopen(urllib.request.Request(url, headers=headers)).close()


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        parent = propagate.extract({name.lower(): value for name, value in self.headers.items()})
        with TRACER.start_as_current_span("server", parent):
            if self.path.startswith("/call/"):
                call("http://" + self.path.removeprefix("/call/"))

        self.send_response_only(204)
        self.end_headers()


if __name__ == "__main__":
    host, port = sys.argv[1].split(":")
    HTTPServer((host, int(port)), Handler).serve_forever()

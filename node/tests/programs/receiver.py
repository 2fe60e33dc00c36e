"""receiver.py HTTP_ADDRESS GRPC_ADDRESS CERTIFICATE KEY: an OTLP receiver made of the packages of gRPC and OpenTelemetry.

Prints each request as a line of JSON. gRPC is served over TLS. Like a collector, it refuses text that is not UTF-8, and gRPC
messages above 4 MiB. The first call of each gRPC service fails with UNAVAILABLE.
"""

import json
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import grpc
from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message
from opentelemetry.proto.collector.logs.v1 import logs_service_pb2, logs_service_pb2_grpc
from opentelemetry.proto.collector.metrics.v1 import metrics_service_pb2, metrics_service_pb2_grpc
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2, trace_service_pb2_grpc

REQUESTS = {
    "/v1/traces": trace_service_pb2.ExportTraceServiceRequest,
    "/v1/metrics": metrics_service_pb2.ExportMetricsServiceRequest,
    "/v1/logs": logs_service_pb2.ExportLogsServiceRequest,
}
OUTPUT = threading.Lock()


def report(protocol: str, authorization: str | None, request: Message) -> None:
    with OUTPUT:
        print(json.dumps({"protocol": protocol, "authorization": authorization, **MessageToDict(request)}), flush=True)


class Service:
    def __init__(self, response: Message) -> None:
        self.response = response
        self.has_failed = False

    def Export(self, request: Message, context: grpc.ServicerContext) -> Message:
        if not self.has_failed:
            self.has_failed = True
            context.abort(grpc.StatusCode.UNAVAILABLE, "starting")
        report("grpc", dict(context.invocation_metadata()).get("authorization"), request)
        return self.response


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        assert self.headers["content-type"] == "application/x-protobuf"
        body = self.rfile.read(int(self.headers["content-length"]))
        report("http", self.headers["authorization"], REQUESTS[self.path].FromString(body))
        self.send_response_only(200)
        self.end_headers()


def main(http_address: str, grpc_address: str, certificate: str, key: str) -> None:
    server = grpc.server(ThreadPoolExecutor())
    trace_service_pb2_grpc.add_TraceServiceServicer_to_server(Service(trace_service_pb2.ExportTraceServiceResponse()), server)
    metrics_service_pb2_grpc.add_MetricsServiceServicer_to_server(Service(metrics_service_pb2.ExportMetricsServiceResponse()), server)
    logs_service_pb2_grpc.add_LogsServiceServicer_to_server(Service(logs_service_pb2.ExportLogsServiceResponse()), server)
    server.add_secure_port(grpc_address, grpc.ssl_server_credentials([(Path(key).read_bytes(), Path(certificate).read_bytes())]))
    server.start()
    host, port = http_address.split(":")
    ThreadingHTTPServer((host, int(port)), Handler).serve_forever()


if __name__ == "__main__":
    main(*sys.argv[1:])

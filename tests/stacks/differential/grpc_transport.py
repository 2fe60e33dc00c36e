"""A grpcio client and server. The message is the request ID, so they need no generated code."""

from collections.abc import Callable
from http import HTTPStatus

import grpc

from .plan import AUTHORITY, Request
from .transport import Handler, RequestFailed


class GrpcChannel:
    def __init__(self, address: str, port: int) -> None:
        options = [("grpc.default_authority", AUTHORITY), ("grpc.enable_retries", 0), ("grpc.max_reconnect_backoff_ms", 1000)]
        self.channel = grpc.aio.insecure_channel(f"ipv4:{address}:{port}", options)
        self.call = self.channel.unary_unary("/shop.Orders/Place")

    async def send(self, request: Request, traceparent: str | None, on_response: Callable[[], None]) -> None:
        metadata = [("traceparent", traceparent)] if traceparent else []
        try:
            await self.call(str(request.id).encode(), timeout=request.timeout, metadata=metadata)
        except grpc.aio.AioRpcError as error:
            raise RequestFailed(error.code().name) from error
        on_response()


async def serve(port: int, handler: Handler) -> None:
    async def place(message: bytes, context: grpc.aio.ServicerContext) -> bytes:
        async with handler(int(message), dict(context.invocation_metadata()).get("traceparent")) as response:
            if response.status != HTTPStatus.OK:
                await context.abort(grpc.StatusCode.INTERNAL, "planned failure")
            return message

    service = grpc.method_handlers_generic_handler("shop.Orders", {"Place": grpc.unary_unary_rpc_method_handler(place)})
    server = grpc.aio.server(handlers=[service])
    server.add_insecure_port(f"0.0.0.0:{port}")
    await server.start()
    await server.wait_for_termination()

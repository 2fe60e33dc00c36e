"""The interface that the HTTP and gRPC transports share."""

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from typing import Protocol

from .plan import Request, Response

# Takes a request ID and its traceparent, and does the work. The request occupies a worker until the context ends.
Handler = Callable[[int, str | None], AbstractAsyncContextManager[Response]]


class RequestFailed(Exception):
    """Its message is a short cause for the report, such as `503` or `overloaded`."""


class Channel(Protocol):
    """Keeps connections to one address alive, and never retries."""

    async def send(self, request: Request, traceparent: str | None, on_response: Callable[[], None]) -> None: ...

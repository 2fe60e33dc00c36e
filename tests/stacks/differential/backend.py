"""The program of an instance: sleeps and responds as the plan says. Its argument is the trial's directory."""

import asyncio
import contextlib
import functools
import socket
import sys
import time
from collections.abc import AsyncIterator
from pathlib import Path

from . import http_transport, single_thread
from .caller import Caller
from .journal import Journal, Run
from .plan import BACKEND_PORTS, WORKER_PORT_OFFSET, Plan, Response, Route, Server


class Backend:
    """The workers of one route, with an unbounded queue."""

    def __init__(self, plan: Plan, route: Route, directory: Path, tasks: asyncio.TaskGroup) -> None:
        self.plan = plan
        self.route = route
        self.directory = directory
        self.tasks = tasks
        self.instance = socket.gethostname()
        self.requests = plan.requests()
        self.workers = asyncio.Semaphore(plan.workers)
        self.runs = Journal(directory, Run)

    @functools.cached_property
    def caller(self) -> Caller:
        """Created on first use, because the backend starts before the agent that resolves the service's name."""
        return Caller(self.plan, self.route, self.directory)

    @contextlib.asynccontextmanager
    async def handle(self, request_id: int, traceparent: str | None) -> AsyncIterator[Response]:
        self.runs.append(Run(self.route, request_id, self.instance, arrived_at=time.time()))
        request = self.requests[request_id]
        if request.background:
            self.tasks.create_task(self.caller.send(request.background, traceparent))

        response = request.response_by_instance.get(self.instance, request.response)
        async with self.workers:
            await asyncio.sleep(response.delay)
            yield response

    async def serve(self) -> None:
        port = BACKEND_PORTS[self.route]
        match self.plan.server:
            case Server.HTTP:
                await http_transport.serve(port, self.handle)
            case Server.SERIAL_HTTP:
                await http_transport.serve_serially(port, self.handle)
            case Server.SINGLE_THREAD:
                await single_thread.serve(port, self.handle)
            case Server.NGINX:
                await http_transport.serve(port + WORKER_PORT_OFFSET, self.handle)
            case Server.GRPC:
                # Importing grpcio takes longer than the rest of the start.
                from . import grpc_transport

                await grpc_transport.serve(port, self.handle)


async def main(directory: Path) -> None:
    plan = Plan.load(directory)
    async with asyncio.TaskGroup() as tasks:
        for route in Route:
            tasks.create_task(Backend(plan, route, directory, tasks).serve())


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1])))

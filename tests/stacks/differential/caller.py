"""The program of a calling host: plays the host's clients over all routes. Its argument is the trial's directory."""

import asyncio
import itertools
import signal
import socket
import sys
import time
from pathlib import Path

from .http_transport import HttpChannel
from .journal import Journal, Outcome
from .plan import AUTHORITY, BACKEND_PORTS, HAPROXY_PORT, Client, Plan, Request, Route, Server
from .transport import Channel, RequestFailed

# The program creates this file when it waits for the signal, so that the clients and the faults start together.
READY_FILE = "/run/caller-ready"
START_SIGNAL = signal.SIGUSR1


def open_channel(server: Server, address: str, port: int) -> Channel:
    if server is Server.GRPC:
        # Importing grpcio takes longer than the rest of the start.
        from .grpc_transport import GrpcChannel

        return GrpcChannel(address, port)
    return HttpChannel(address, port)


class Caller:
    """Sends requests over one route, and records their outcomes. The direct route uses round robin."""

    def __init__(self, plan: Plan, route: Route, directory: Path) -> None:
        match route:
            case Route.DIRECT:
                targets = [(address, BACKEND_PORTS[route]) for address in plan.instance_addresses]
            case Route.HAPROXY:
                targets = [("127.0.0.1", HAPROXY_PORT)]
            case Route.STARLING:
                targets = [(socket.gethostbyname(AUTHORITY), 80)]

        self.route = route
        self.channels = itertools.cycle([open_channel(plan.server, *target) for target in targets])
        self.outcomes = Journal(directory, Outcome)

    async def send(self, request: Request, traceparent: str | None) -> None:
        outcome = Outcome(self.route, request.id, sent_at=time.time())
        start = time.monotonic()

        def on_response() -> None:
            outcome.seconds_to_headers = time.monotonic() - start

        try:
            await next(self.channels).send(request, traceparent, on_response)
        except RequestFailed as error:
            outcome.error = str(error)

        outcome.seconds = time.monotonic() - start
        self.outcomes.append(outcome)

    async def play(self, client: Client, trial_start: float) -> None:
        await asyncio.sleep(trial_start + client.start - time.monotonic())
        for request in client.requests:
            traceparent = f"00-{request.id:032x}-{request.id:016x}-01" if request.background else None
            await self.send(request, traceparent)


async def main(directory: Path) -> None:
    plan = Plan.load(directory)
    callers = [Caller(plan, route, directory) for route in Route]
    clients = [client for client in plan.clients if client.host == socket.gethostname()]

    started = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(START_SIGNAL, started.set)
    Path(READY_FILE).touch()
    await started.wait()

    start = time.monotonic()
    await asyncio.gather(*(caller.play(client, start) for client in clients for caller in callers))


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1])))

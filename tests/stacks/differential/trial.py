"""Plays one workload with one seed, as process 1 of its own namespaces. Arguments: workload, seed, directory."""

import sys
import time
from pathlib import Path

from mesh import Mesh, MeshHost
from testnet import MAX_WAIT_SECONDS, until

from . import programs
from .caller import READY_FILE, START_SIGNAL
from .journal import Journal, Outcome
from .plan import SERVICE, Plan, Route, Server
from .traffic import generate
from .workloads import WORKLOADS, Workload


def set_up(mesh: Mesh, workload: Workload, seed: int) -> Plan:
    callers: list[MeshHost] = [mesh.add(name, ["client"]) for name in workload.caller_hosts()]
    instances: list[MeshHost] = [mesh.add(name, [SERVICE]) for name in workload.instance_hosts()]

    clients = list(generate(workload.traffic, workload.caller_hosts(), seed))
    plan = Plan(workload.server, workload.workers, [host.address for host in instances], clients, workload.link)
    plan.save(mesh.directory)

    if workload.link:
        (caller,) = callers
        programs.move_behind_link(caller)
        for host in [caller, *instances]:
            programs.use_cubic(host)

    for host in instances:
        programs.declare_service(host, workload.protocol(), workload.settings)
        if workload.server is Server.NGINX:
            programs.start_nginx(host)
        programs.start_backend(host)
    for host in callers + instances:
        if workload.shards:
            programs.set_shards(host, workload.shards)
        programs.set_carrier(host, workload.carrier)
        programs.start_agent(host)

    instances_call = any(traffic.background for traffic in workload.traffic)
    for host in callers + instances if instances_call else callers:
        programs.start_haproxy(host, plan)
        host.wait_for_endpoints(SERVICE, len(instances))

    if workload.link and workload.link.is_backup:
        programs.connect_agents(callers[0])

    for host in callers:
        programs.start_module(host, "caller")
    until("the callers are ready", lambda: all(host.path(READY_FILE).exists() for host in callers))
    return plan


def play(mesh: Mesh, workload: Workload, plan: Plan) -> None:
    callers = [mesh[name].programs["caller"] for name in workload.caller_hosts()]
    for caller in callers:
        caller.send_signal(START_SIGNAL)
    if workload.link:
        mesh.switch.programs["link"].send_signal(START_SIGNAL)
    start = time.monotonic()

    for fault in workload.faults:
        time.sleep(max(0, start + fault.start - time.monotonic()))
        with fault.condition(mesh[fault.host]):
            time.sleep(fault.seconds)

    for caller in callers:
        assert caller.wait(MAX_WAIT_SECONDS) == 0, "a caller has failed"

    outcomes = Journal(mesh.directory, Outcome)
    until("the background requests have ended", lambda: len(outcomes.read()) >= len(plan.requests()) * len(Route))


def main(workload: Workload, seed: int, directory: Path) -> None:
    with Mesh(directory) as mesh:
        plan = set_up(mesh, workload, seed)
        play(mesh, workload, plan)

        for name in workload.caller_hosts():
            (directory / f"{name}-why.log").write_text(mesh[name].run("starling", "why", SERVICE))


if __name__ == "__main__":
    main(WORKLOADS[sys.argv[1]], int(sys.argv[2]), Path(sys.argv[3]))

"""Compares the running mesh with the model, after a step."""

import json
from collections import defaultdict

from .invariants import Violation, judge_call
from .model import CLIENTS, LEDGER, ORDERS_NAMES, SPARE_SERVICES, STOCK, HomeState

# Each client sends these at least once a second.
FREQUENT_CALLS = (("orders", "get"), ("orders", "post"), ("web", "post"), ("db", "write"), ("db", "held"))
LINKED_CALLS = ((STOCK, "get"), (STOCK, "post"), (LEDGER, "held"))
CONSECUTIVE_RESULTS = 2
HELD_LABEL = "starling.mesh/held"


def latest_calls(calls, period):
    """The latest calls of each kind must have the result that the model predicts. A call that must fail may also wait."""
    (model,) = period.models
    by_kind = defaultdict(list)
    for call in sorted(calls, key=lambda call: call.start):
        by_kind[call.host, call.caller, "orders" if call.service in ORDERS_NAMES else call.service, call.kind].append(call)

    for host, caller in CLIENTS.items():
        for service, kind in FREQUENT_CALLS + (LINKED_CALLS if model.profile == "links" else ()):
            latest = by_kind[host, caller, service, kind][-CONSECUTIVE_RESULTS:]
            name = model.orders_name if service == "orders" else service
            if len(latest) < CONSECUTIVE_RESULTS and model.must_succeed(host, caller, name):
                yield Violation("available", f"{kind} from {caller} on {host} to {name} does not end", period)
            yield from filter(None, (judge_call(call, period) for call in latest))


def shares(calls, period):
    """Under a finished split, each version that is not demoted must get calls."""
    (model,) = period.models
    service = model.orders_name
    hosts = {host for host, caller in CLIENTS.items() if model.has_finished_split(service) and model.must_succeed(host, caller, service)}
    served = {call.version for call in calls if call.host in hosts and call.service == service}

    # A new instance of one demoted version takes the calls from the other demoted ones.
    if hosts and not model.returned_versions() and (missing := model.serving_versions() - served):
        yield Violation("effect", f"the versions {sorted(missing)} of {service} get no calls, although its release has finished", period)


def report(testbed, host, command):
    return json.loads(testbed.query(host, f"starling {command} -o json").stdout or "[]")


def comparisons(testbed, model, host):
    """Yields a subject, what the host's agent says about it, and what the model says."""
    yield "live members", sorted(member["name"] for member in report(testbed, host, "members") if member["state"] == "alive"), model.members()

    for service in (model.orders_name, "web", "db"):
        # A circuit breaker stays open until its instance gets a request, which a split or a policy may prevent.
        usable = [endpoint for endpoint in report(testbed, host, f"endpoints {service}") if endpoint["state"] in ("ready", "ejected")]
        found = sorted((endpoint["node"], endpoint["labels"].get("version", "")) for endpoint in usable)
        expected = sorted((instance.host, instance.version) for instance in model.running(service))
        yield f"instances of {service}", found, expected

    held = {endpoint["node"] for endpoint in report(testbed, host, "endpoints db") if HELD_LABEL in endpoint["labels"]}
    yield "held copies of db", held.intersection(model.members()), model.other_copies.intersection(model.members())

    declared = [home["places"] for home in report(testbed, host, "home") if (home["service"], home["source"]) == ("db", "declared")]
    yield "declared homes of db", declared, {HomeState.DECLARED: [[model.database_host]], HomeState.ANYWHERE: [[]]}.get(model.home, [])

    state = model.hosts[host]
    if not state.was_enroller:
        services = (report(testbed, host, "identity") or {}).get("services", [])
        spares = {service.rpartition("/")[2] for service in services} & SPARE_SERVICES
        if not state.spares <= spares <= state.certified_spares:
            yield "spare services", sorted(spares), sorted(state.spares)

    # The other hosts must have the same documents as this one.
    if host == model.members()[0]:
        yield "administrators", {admin["name"] for admin in report(testbed, host, "admin list")} - {"owner"}, model.keys
        yield "policies", {policy["metadata"]["name"] for policy in report(testbed, host, "get AuthorizationPolicy")} - {"clients"}, set(model.policies)

        routes = [route for route in report(testbed, host, "get HTTPRoute") if route["metadata"]["name"] == model.orders_name]
        backends = [backend for route in routes for backend in route["spec"]["rules"][0]["backendRefs"] if "kind" not in backend]
        weights = {backend["name"].removeprefix(f"{model.orders_name}-"): backend["weight"] for backend in backends}
        yield "weights", weights, model.splits[model.orders_name].weights


def agents(testbed, period, executor):
    """Each agent must show the members, instances, home, documents and rights of the model."""
    (model,) = period.models
    hosts = model.members()

    for host, results in zip(hosts, executor.map(lambda host: list(comparisons(testbed, model, host)), hosts), strict=True):
        for subject, found, expected in results:
            if found != expected:
                yield Violation("effect", f"{host} lists the {subject} {found}, instead of {expected}", period)

    first, *others = executor.map(lambda host: report(testbed, host, "get all"), hosts)
    for host, documents in zip(hosts[1:], others, strict=True):
        if documents != first:
            differing = [document for document in first + documents if document not in first or document not in documents]
            yield Violation("effect", f"{hosts[0]} and {host} differ in these documents: {json.dumps(differing)}", period)


def checks(testbed, period, executor):
    """`starling check` must fail on some host if, and only if, a host is revoked, or a hold withholds calls that no declaration has excluded."""
    (model,) = period.models
    results = executor.map(lambda host: testbed.query(host, "starling check -o json"), model.hosts)
    failed = []

    for host, result in zip(model.hosts, results, strict=True):
        findings = json.loads(result.stdout or "[]") or [{"check": "agent", "state": "failed", "found": result.stderr}]
        failed += [(host, finding) for finding in findings if finding["state"] == "failed"]

    if model.has_lasting_fault():
        if not failed:
            yield Violation("check", "it fails on no host, although one is revoked", period)
        return

    refused = model.hosts_with_refused_client()
    withholds_calls = bool(model.hosts_beside_copies() or (model.other_copies and model.home != HomeState.DECLARED))
    for host, finding in failed:
        if not (refused or withholds_calls) or finding["check"] != "databases":
            yield Violation("check", f"`{finding['check']}` fails on {host}: {finding['found']}", period, failed_check=finding["check"])

    # A policy may deny the client before the home does.
    is_only_refused_by_home = any(model.is_allowed(host, CLIENTS[host], "db") for host in refused)
    is_reported = any(not state.is_downgraded for state in model.hosts.values())
    if (is_only_refused_by_home or (withholds_calls and is_reported)) and all(finding["check"] != "databases" for _, finding in failed):
        yield Violation("check", "`databases` fails on no host, although a hold withholds calls", period)


def panics(directory):
    for log in directory.glob("*-starling*.log"):
        for line in log.read_text(errors="replace").splitlines():
            if "panicked" in line:
                yield Violation("panic", f"{log.name}: {line}")

"""Plans: their generation from a seed, their JSON form, and shrinking. No I/O."""

import json
import random
from dataclasses import asdict, dataclass, fields, replace

from . import administration, agents, clocks, containers, databases, files, hosts, links, releases
from .model import CONTAINER_PROFILES, Model

GROUPS = {
    "releases": releases.OPERATIONS,
    "agents": agents.OPERATIONS,
    "hosts": hosts.OPERATIONS,
    "files": files.OPERATIONS,
    "administration": administration.OPERATIONS,
    "time": clocks.OPERATIONS,
    "databases": databases.OPERATIONS,
    "containers": containers.OPERATIONS,
    "links": links.OPERATIONS,
}
OPERATIONS = {operation.__name__: operation for group in GROUPS.values() for operation in group}
PROFILES = ("containers", "hosts", "links", "http-store")

OVERLAP_PROBABILITY = 0.3
# A lasting fault makes many operations impossible, and excuses a failing `starling check`. This ends it after a few steps.
REPAIR_PROBABILITY = 0.3
MAX_DELAY_SECONDS = 3
# Draws of parameters before an operation counts as impossible.
MAX_DRAWS = 50


@dataclass(frozen=True)
class Step:
    operations: tuple
    # Seconds between the starts of two operations.
    delay: float = 0

    def __str__(self):
        return " while ".join(map(repr, reversed(self.operations)))


@dataclass(frozen=True)
class Plan:
    profile: str
    steps: tuple[Step, ...]

    def operations(self):
        return [operation for step in self.steps for operation in step.operations]

    def to_json(self):
        steps = [
            json.dumps({"delay": step.delay, "operations": [{"operation": type(operation).__name__} | asdict(operation) for operation in step.operations]})
            for step in self.steps
        ]
        return f'{{"profile": "{self.profile}", "steps": [\n  ' + ",\n  ".join(steps) + "\n]}\n"

    @classmethod
    def from_json(cls, text):
        plan = json.loads(text)
        if plan["profile"] not in PROFILES:
            raise ValueError(f"the profile must be one of {PROFILES}")
        return cls(plan["profile"], tuple(Step(tuple(map(parse_operation, step["operations"])), step.get("delay", 0)) for step in plan["steps"]))


def parse_operation(parameters):
    name = parameters.pop("operation")
    if name not in OPERATIONS:
        raise ValueError(f"there is no operation {name}; these exist: {', '.join(OPERATIONS)}")

    for parameter in fields(OPERATIONS[name]):
        if parameters.get(parameter.name) not in parameter.metadata["choices"]:
            raise ValueError(f"{name}: {parameter.name} must be one of {json.dumps(parameter.metadata['choices'])}")
    return OPERATIONS[name](**parameters)


def possible_operations(step, model):
    """A replay skips the others, which depend on a dropped step or on another outcome."""
    return [operation for operation in step.operations if operation.is_possible(model)]


def draw(rng, kinds, model, busy_hosts=frozenset()):
    """Each kind of operation that is possible is equally likely."""
    must_repair = not busy_hosts and model.has_lasting_fault() and rng.random() < REPAIR_PROBABILITY

    for kind in rng.sample(kinds, len(kinds)):
        for _ in range(MAX_DRAWS):
            operation = kind(**{parameter.name: rng.choice(parameter.metadata["choices"]) for parameter in fields(kind)})
            if not operation.is_possible(model) or operation.used_hosts(model) & busy_hosts:
                continue
            if not must_repair or not operation.result(model).has_lasting_fault():
                return operation
    return None


def generate(profile, seed, length):
    """Uses only some of the groups, so that rare pairs of operations meet often."""
    rng = random.Random(f"{profile} {seed}")
    if profile in CONTAINER_PROFILES:
        # The clocks stay as they are, because Docker would keep the real time.
        groups = ["containers", "databases"]
        groups += rng.sample([name for name in GROUPS if name not in (*groups, "time", "links")], 2)
    elif profile == "links":
        groups = ["links", "agents", rng.choice(["releases", "hosts", "files", "administration"])]
    else:
        groups = rng.sample([name for name in GROUPS if name not in ("containers", "links")], 3)
    kinds = [kind for name in groups for kind in GROUPS[name]]

    model = Model.initial(profile)
    steps = []
    for _ in range(length):
        operations = [draw(rng, kinds, model)]
        if "agents" in groups and operations[0].can_overlap and rng.random() < OVERLAP_PROBABILITY:
            operations.append(draw(rng, GROUPS["agents"], model, operations[0].used_hosts(model)))

        operations = [operation for operation in operations if operation]
        for operation in operations:
            operation.apply(model)
        rng.shuffle(operations)
        steps.append(Step(tuple(operations), round(rng.uniform(0, MAX_DELAY_SECONDS), 1) if len(operations) > 1 else 0))
    return Plan(profile, tuple(steps))


def without_steps(plan, count):
    """The plans that lack `count` consecutive steps."""
    return [replace(plan, steps=plan.steps[:start] + plan.steps[start + count :]) for start in range(0, len(plan.steps), count)]


def without_overlaps(plan):
    """The plans that lack one of two overlapping operations."""
    return [
        replace(plan, steps=(*plan.steps[:index], Step((operation,)), *plan.steps[index + 1 :]))
        for index, step in enumerate(plan.steps)
        if len(step.operations) > 1
        for operation in step.operations
    ]


def shrink(plan, first_failing):
    """Drops steps while the plan still fails. `first_failing` takes candidates, and returns one that fails, or None."""
    count = max(len(plan.steps) // 2, 1)
    while True:
        candidates = without_steps(plan, count) + (without_overlaps(plan) if count == 1 else [])
        if smaller := first_failing([candidate for candidate in candidates if candidate.steps]):
            plan = smaller
            count = min(count, max(len(plan.steps) // 2, 1))
        elif count > 1:
            count //= 2
        else:
            return plan

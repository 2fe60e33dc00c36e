"""The interface of an operation."""

from dataclasses import dataclass, field, fields

from .model import HOSTS


def one_of(*choices):
    """A parameter of an operation. A plan draws it from these JSON values."""
    return field(metadata={"choices": choices})


def any_host():
    return one_of(*HOSTS)


def flag():
    return one_of(False, True)


@dataclass(frozen=True)
class Operation:
    # Whether the documented rules let the mesh refuse it.
    may_be_refused = False
    # Whether an operation on another host's agent may run at the same time.
    can_overlap = True

    def is_possible(self, model):
        return True

    def run(self, shell, model):
        """Runs real commands. If they decide the outcome, returns the operation that describes it."""
        raise NotImplementedError

    def apply(self, model):
        """Changes the model after the commands have succeeded."""

    def intermediate_models(self, model):
        """The states that the mesh may pass through before it reaches the one of `apply`."""
        return []

    def disrupted_hosts(self, model):
        """Calls from these hosts, and to their services, may fail. A crash disrupts its host, and a restart does not."""
        return set()

    def used_hosts(self, model):
        return {getattr(self, parameter.name) for parameter in fields(self) if parameter.name in ("host", "via")}

    def result(self, model):
        model = model.copy()
        self.apply(model)
        return model


@dataclass(frozen=True)
class SignedOperation(Operation):
    """An administrator runs it with the agent of the host `via`."""

    via: str = any_host()

    def is_possible(self, model):
        return model.hosts[self.via].is_member


@dataclass(frozen=True)
class HostOperation(Operation):
    host: str = any_host()

    def is_possible(self, model):
        return model.hosts[self.host].is_member


def signer(key):
    return "--dir ca" if key == "owner" else f"--key {key}.key"


def can_sign(model, key):
    return key == "owner" or key in model.keys

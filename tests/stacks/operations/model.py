"""The state that the successful commands have asked for. No I/O."""

import copy
from dataclasses import dataclass, field, replace
from enum import Enum, auto

HOSTS = ("a", "b", "c", "d", "e")
# Each host has a client, which calls as this service.
CLIENTS = {"a": "shop", "b": "batch", "c": "shop", "d": "batch", "e": "shop"}
WEB_HOST = "b"
# These run the service that has releases. In the profile `containers`, they have Docker.
ORDERS_HOSTS = ("c", "d")
# These may run a copy of `db`.
DATABASE_HOSTS = ("c", "d", "e")
ORDERS_NAMES = ("orders", "sales")
VERSIONS = ("1", "2", "3", "4")
BROKEN_VERSION = "9"
# Certificates name these services although nothing runs them, so that a host can be narrowed.
SPARE_SERVICES = frozenset({"mail", "reports"})
# In the profile `links`, these hosts dial the only host of the mesh `west`, which exports an HTTP and a TCP service.
GATEWAYS = ("d", "e")
PARTNER = "w"
STOCK = "stock.default-at-west"
LEDGER = "ledger.default-at-west"
# In the second profile, `db` speaks HTTP.
CONTAINER_PROFILES = ("containers", "http-store")


class HomeState(Enum):
    """The state of the document `Home` of the database. Without that document, it has a first-seen home."""

    NEVER_DECLARED = auto()
    DECLARED = auto()
    ANYWHERE = auto()
    DELETED = auto()


@dataclass(frozen=True, order=True)
class Instance:
    service: str
    host: str
    version: str = ""


@dataclass(frozen=True)
class Token:
    spares: frozenset[str]
    is_valid: bool = True


@dataclass
class HostState:
    address_number: int
    spares: frozenset[str] = SPARE_SERVICES
    # After a restore, the certificate may name more services until its next renewal.
    certified_spares: frozenset[str] = SPARE_SERVICES
    tokens: list[Token] = field(default_factory=lambda: [Token(SPARE_SERVICES)])
    is_running: bool = True
    is_revoked: bool = False
    is_enroller: bool = False
    was_enroller: bool = False
    is_downgraded: bool = False
    # The spare services of the certificate in the backup. None if the backup's identity is obsolete.
    backup: frozenset[str] | None = SPARE_SERVICES
    # Whether the last export of the documents knows this host's key.
    is_exported: bool = True

    @property
    def is_member(self):
        return self.is_running and not self.is_revoked


@dataclass(frozen=True)
class Split:
    """Weights by version."""

    weights: dict[str, int] = field(default_factory=dict)
    is_finished: bool = False
    # Demoted versions that may have a new instance, which is not demoted.
    returned: frozenset[str] = field(default=frozenset(), compare=False)

    def with_percentages(self, weights):
        """The result of `starling split` without `--finish`."""
        return Split(dict.fromkeys(self.weights, 0) | weights)


@dataclass
class Model:
    profile: str
    hosts: dict[str, HostState]
    instances: set[Instance]
    # The only host whose copy of the database may get writes.
    database_host: str
    home: HomeState = HomeState.NEVER_DECLARED
    # The hosts with an empty or outdated copy, which must be held. `instances` omits those copies.
    other_copies: set[str] = field(default_factory=set)
    orders_name: str = "orders"
    splits: dict[str, Split] = field(default_factory=lambda: dict.fromkeys(ORDERS_NAMES, Split()))
    # The split that `undo` restores, if the model knows it.
    previous_splits: dict[str, Split] = field(default_factory=dict)
    # Allowed callers by service. The policy `orders` covers both names of that service.
    policies: dict[str, frozenset[str]] = field(default_factory=dict)
    default_action: str = "allow"
    keys: set[str] = field(default_factory=lambda: {"editor", "operator"})
    days: int = 0
    # The callers of the linked mesh's exports. Empty while either mesh has no `MeshLink`.
    linked_callers: frozenset[str] = frozenset(CLIENTS.values())

    @classmethod
    def initial(cls, profile):
        database_host = "c" if profile in CONTAINER_PROFILES else "e"
        hosts = {name: HostState(number) for number, name in enumerate(HOSTS, 1)}
        hosts["a"].is_enroller = hosts["a"].was_enroller = True

        instances = {Instance("web", WEB_HOST), Instance("db", database_host)} | {Instance("orders", host, "1") for host in ORDERS_HOSTS}
        return cls(profile, hosts, instances, database_host)

    def copy(self):
        return copy.deepcopy(self)

    def with_hosts_off(self, *hosts):
        model = self.copy()
        for host in hosts:
            model.hosts[host].is_running = False
        return model

    def has_engine(self, host):
        return self.profile in CONTAINER_PROFILES and host in ORDERS_HOSTS

    def has_configured_database(self, host):
        """Whether the host has a `[[service]]` for `db`. All other copies are registered, or are containers."""
        return self.profile not in CONTAINER_PROFILES and host == "e"

    def database_hosts(self):
        return {instance.host for instance in self.instances_of("db")} | self.other_copies

    def holds_copy_on(self, host):
        """Whether the mesh promises to hold a copy on this host, if the home is elsewhere."""
        if self.home in (HomeState.NEVER_DECLARED, HomeState.DELETED):
            return not self.hosts[host].is_downgraded or (self.has_engine(host) and self.database_protocol() == "tcp")
        return self.home == HomeState.DECLARED

    def database_protocol(self) -> str:
        return "http" if self.profile == "http-store" else "tcp"

    def holds_all_copies(self) -> bool:
        return all(map(self.holds_copy_on, self.other_copies))

    def hosts_beside_copies(self) -> set[str]:
        """The hosts whose containers get no mesh calls, because they would use a held copy."""
        return {host for host in self.other_copies if self.has_engine(host) and not self.hosts[host].is_downgraded}

    def note_redeployment(self, version: str | None = None) -> None:
        """The instances of this version, or else all instances of `orders`, may count as new from now on."""
        versions = {version} if version else {instance.version for instance in self.orders()}
        for splits in self.splits, self.previous_splits:
            for name, split in splits.items():
                if split.is_finished:
                    splits[name] = replace(split, returned=split.returned | {new for new in versions if split.weights.get(new) == 0})

    def returned_versions(self) -> frozenset[str]:
        return self.splits[self.orders_name].returned & self.running_versions()

    def hosts_with_refused_client(self):
        """Containers call the database by its Compose name. A declared home refuses that while their host has another copy."""
        return set(filter(self.has_engine, self.other_copies)) if self.home == HomeState.DECLARED else set()

    def members(self):
        return [name for name, host in self.hosts.items() if host.is_member]

    def enrollers(self):
        return {name for name, host in self.hosts.items() if host.is_enroller}

    def has_lasting_fault(self):
        return any(host.is_revoked for host in self.hosts.values())

    def orders(self, host=None):
        return sorted(instance for instance in self.instances if instance.service in ORDERS_NAMES and host in (None, instance.host))

    def is_allowed(self, host, caller, service):
        callers = self.policies.get("orders" if service in ORDERS_NAMES else service)
        is_admitted = self.default_action == "allow" if callers is None else caller in callers
        is_exported = service not in (STOCK, LEDGER) or caller in self.linked_callers
        return is_admitted and is_exported and not self.hosts[host].is_revoked

    def instances_of(self, service):
        """Clients use only the current name of `orders`, so both names have the same instances here."""
        return self.orders() if service in ORDERS_NAMES else [instance for instance in self.instances if instance.service == service]

    def running(self, service, unreachable=()):
        excluded = {*unreachable, *(self.hosts_beside_copies() if service in ORDERS_NAMES else ())}
        return [instance for instance in self.instances_of(service) if self.hosts[instance.host].is_member and instance.host not in excluded]

    def running_versions(self):
        return {instance.version for instance in self.running(self.orders_name)}

    def has_finished_split(self, service):
        return self.splits.get(service, Split()).is_finished

    def serving(self, service):
        """The instances that may get the service's calls."""
        weights = self.splits.get(service, Split()).weights
        running = self.running(service)

        if self.has_finished_split(service):
            return [instance for instance in running if weights.get(instance.version) != 0] or running

        weighted = [instance for instance in running if weights.get(instance.version)]
        return weighted or [instance for instance in running if instance.version not in weights]

    def serving_versions(self):
        return {instance.version for instance in self.serving(self.orders_name)}

    def is_withheld(self, service, version, unreachable):
        split = self.splits.get(service, Split())
        if version in split.returned:
            return False

        weights = split.weights
        has_other_version = any(weights.get(instance.version) != 0 for instance in self.running(service, unreachable))
        return weights.get(version) == 0 and (has_other_version or not self.has_finished_split(service))

    def must_succeed(self, host, caller, service):
        if service == "db" and host in self.hosts_with_refused_client():
            return False
        return self.hosts[host].is_member and self.is_allowed(host, caller, service) and self.can_serve(service)

    def can_serve(self, service):
        if service not in (STOCK, LEDGER):
            return bool(self.serving(service))
        # A lasting connection ends with its gateway.
        return (all if service == LEDGER else any)(self.hosts[gateway].is_member for gateway in GATEWAYS)

    def serving_hosts(self, service):
        """The hosts whose crash may fail a call to the service."""
        return {*GATEWAYS, PARTNER} if service in (STOCK, LEDGER) else {instance.host for instance in self.instances_of(service)}

    def must_write(self, host):
        return self.must_succeed(host, CLIENTS[host], "db")

"""The scenarios by name. Each describes itself in its docstring."""

from collections.abc import Callable
from dataclasses import dataclass

from . import copies, installs, lifecycle
from .network import IPV4, IPV6, AddressFamily
from .trial import Trial


@dataclass(frozen=True)
class Scenario:
    # The `Trial` provides a Kubernetes namespace, a load and the final checks.
    run: Callable[[Trial], None]
    family: AddressFamily = IPV4


SCENARIOS = {
    "tls": Scenario(installs.tls),
    "upgrade": Scenario(lifecycle.upgrade),
    "scale": Scenario(lifecycle.scale),
    "lost-volume": Scenario(lifecycle.lost_volume),
    "all-pods": Scenario(lifecycle.all_pods),
    "rollback": Scenario(lifecycle.rollback),
    "no-volumes": Scenario(lifecycle.no_volumes),
    "archive": Scenario(copies.archive),
    "standby": Scenario(copies.standby),
    "ipv6": Scenario(installs.ipv6, IPV6),
}

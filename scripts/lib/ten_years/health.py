"""Findings and metrics that must not exist while nothing is wrong."""

import re
from collections.abc import Iterator
from typing import Any

from .system import NODE_COUNT, System

# Labels whose values are member IDs, names of members, or addresses of backends.
SUBJECT_LABEL = re.compile(r'[{,](?:From|To|Local|Remote|server_id|culprit|backend)="([^"]+)"')


def series_of(metrics: str) -> list[str]:
    return [line for line in metrics.splitlines() if line and not line.startswith("#")]


def stale_series(metrics: str, subjects: set[str]) -> list[str]:
    """The series about a member or a backend that is not one of `subjects`."""
    return [
        series
        for series in series_of(metrics)
        if not subjects.issuperset(SUBJECT_LABEL.findall(series))
    ]


def find_problems(system: System) -> list[str]:
    """Empty if the system is healthy, and describes only what exists."""
    status = system.status()
    if not status:
        return ["`quorate status` fails"]

    problems = [f"the finding {problem}" for problem in status["problems"]]
    healthy = [member for member in status["members"] if member["health"] == "healthy"]
    if (len(healthy), status["voters"]) != (NODE_COUNT, NODE_COUNT):
        problems.append(f"{len(healthy)} members are healthy, and {status['voters']} vote")
    return problems or list(_problems_of_servers(system, status))


def _problems_of_servers(system: System, status: dict[str, Any]) -> Iterator[str]:
    backends = {f"{node.host}:{node.client_port}" for node in system.cluster.nodes}
    backends |= {f"{system.cluster.nodes[0].host}:{app.probe_port}" for app in system.web_apps}
    members = {member[field] for member in status["members"] for field in ("id", "name")}

    for server in [*system.nodes, *system.balancers, *system.web_apps]:
        name = server.process.name
        if server.get("/readyz") is None:
            yield f"{name} is not ready"
        for series in stale_series(server.get("/metrics") or "", members | backends):
            yield f"{name} has the stale metric {series}"

    for balancer in system.balancers:
        metrics = balancer.get("/metrics") or ""
        up_count = len(re.findall(r"^quorate_lb_backend_up\{.* 1$", metrics, re.MULTILINE))
        if up_count != len(backends):
            yield f"{balancer.process.name} uses {up_count} of {len(backends)} backends"

"""Reads the nodes' settings from the files that are shipped, so that the drill follows them."""

import re
from collections.abc import Callable

from launcher.node import Flags
from launcher.processes import ROOT

# The drill chooses addresses and paths itself.
LOCAL_FLAG = re.compile(r"name|join|bootstrap-expect|(data|backup)-dir|listen-.*|.*-file")
# The limits are scaled down like the load, so that the first year reaches all of them.
SCALED_LIMITS: Flags = {
    "quota-backend-bytes": 8 << 20,
    "memory-budget": 4 << 20,
    "snapshot-count": 1000,
}


def _of_compose() -> Flags:
    text = (ROOT / "docker-compose.yml").read_text()
    service = text.split("\n  kv-node:\n")[1].split("\n  loadbalancer:\n")[0]
    service = re.sub(r"\$\{\w+:-(.*?)\}", r"\1", service)

    flags = re.findall(r"^ +- --([\w-]+)=?(.*)", service, re.MULTILINE)
    variables = _flags_of_variables(r"^ +QUORATE_(\w+): (.+)", service)
    return {name: value or "true" for name, value in flags} | variables


def _of_systemd() -> Flags:
    text = (ROOT / "deploy/systemd/node.env").read_text()
    return _flags_of_variables(r"^QUORATE_(\w+)=(.+)", text)


def _flags_of_variables(pattern: str, text: str) -> Flags:
    variables = re.findall(pattern, text, re.MULTILINE)
    return {name.lower().replace("_", "-"): value for name, value in variables}


DEPLOYMENTS: dict[str, Callable[[], Flags]] = {"compose": _of_compose, "systemd": _of_systemd}


def node_settings(deployment: str) -> Flags:
    shipped = DEPLOYMENTS[deployment]()
    kept = {name: value for name, value in shipped.items() if not LOCAL_FLAG.fullmatch(name)}
    return kept | SCALED_LIMITS

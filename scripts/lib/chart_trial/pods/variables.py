"""The environment of a container, by Kubernetes' rules."""

import re
from base64 import b64decode
from collections.abc import Callable
from typing import Any

from launcher.processes import Failure


def expand(text: str, variables: dict[str, str]) -> str:
    """$(NAME) stays as it is if there is no such variable, and $$ becomes $."""
    return re.sub(
        r"\$\$|\$\(([^)]*)\)",
        lambda match: "$" if match[0] == "$$" else variables.get(match[1], match[0]),
        text,
    )


def environment(
    container: Any, pod: Any, address: str, get: Callable[[str], Any]
) -> dict[str, str]:
    """`get` reads an object of the pod's namespace."""

    def data(kind: str, name: str) -> dict[str, str]:
        if kind.startswith("secret"):
            return {
                key: b64decode(value).decode()
                for key, value in get(f"secrets/{name}")["data"].items()
            }
        return dict(get(f"configmaps/{name}")["data"])

    variables: dict[str, str] = {}
    for source in container.get("envFrom", []):
        ((kind, reference),) = source.items()
        variables |= data(kind, reference["name"])

    for variable in container.get("env", []):
        match variable.get("valueFrom"):
            case None:
                value = expand(variable.get("value", ""), variables)
            case {"fieldRef": {"fieldPath": path}}:
                value = _field(pod, address, path)
            case {"secretKeyRef": reference}:
                value = data("secret", reference["name"])[reference["key"]]
            case {"configMapKeyRef": reference}:
                value = data("configMap", reference["name"])[reference["key"]]
            case other:
                raise Failure(f"this kind of variable is not implemented: {other}")
        variables[variable["name"]] = value
    return variables


def _field(pod: Any, address: str, path: str) -> str:
    if label := re.fullmatch(r"metadata\.labels\['(.*)'\]", path):
        return str(pod["metadata"]["labels"].get(label[1], ""))
    return str({"metadata.name": pod["metadata"]["name"], "status.podIP": address}[path])

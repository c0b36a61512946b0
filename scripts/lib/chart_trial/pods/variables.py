"""The environment of a container, by Kubernetes' rules."""

import re
from base64 import b64decode
from collections.abc import Callable
from typing import Any

from launcher.processes import Failure


def expand(text: str, variables: dict[str, str]) -> str:
    """Replaces $(NAME) by the value of that variable if it exists, and $$ by $."""
    return re.sub(
        r"\$\$|\$\(([^)]*)\)",
        lambda match: "$" if match[0] == "$$" else variables.get(match[1], match[0]),
        text,
    )


def environment(
    container: Any, pod: Any, pod_ip: str, get_object: Callable[[str], Any]
) -> dict[str, str]:
    """Returns the variables of a container. `get_object` reads an object of the pod's namespace."""

    def read_data(kind: str, name: str) -> dict[str, str]:
        """The decoded entries of a Secret or a ConfigMap."""
        if kind.startswith("secret"):
            return {
                key: b64decode(value).decode()
                for key, value in get_object(f"secrets/{name}")["data"].items()
            }
        return dict(get_object(f"configmaps/{name}")["data"])

    variables: dict[str, str] = {}
    for source in container.get("envFrom", []):
        ((kind, reference),) = source.items()
        variables |= read_data(kind, reference["name"])

    for variable in container.get("env", []):
        match variable.get("valueFrom"):
            case None:
                value = expand(variable.get("value", ""), variables)
            case {"fieldRef": {"fieldPath": path}}:
                value = _pod_field(pod, pod_ip, path)
            case {"secretKeyRef": reference}:
                value = read_data("secret", reference["name"])[reference["key"]]
            case {"configMapKeyRef": reference}:
                data = read_data("configMap", reference["name"])
                if reference.get("optional") and reference["key"] not in data:
                    continue
                value = data[reference["key"]]
            case other:
                raise Failure(f"this kind of variable is not implemented: {other}")
        variables[variable["name"]] = value
    return variables


def _pod_field(pod: Any, pod_ip: str, path: str) -> str:
    if label := re.fullmatch(r"metadata\.labels\['(.*)'\]", path):
        return str(pod["metadata"]["labels"].get(label[1], ""))
    supported_fields = {"metadata.name": pod["metadata"]["name"], "status.podIP": pod_ip}
    return str(supported_fields[path])

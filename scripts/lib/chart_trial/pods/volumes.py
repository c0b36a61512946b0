"""The folders and files that a pod mounts, with the owners and modes that a kubelet gives them."""

import os
import stat
from base64 import b64decode
from pathlib import Path
from typing import Any

from launcher.processes import Failure

from .api import ApiClient


def prepare(volume: Any, pod: Any, folder: Path, api: ApiClient) -> Path:
    """Sets up a volume, and returns its folder. Ephemeral volumes are created below `folder`."""
    namespace, path = f"namespaces/{pod['metadata']['namespace']}", folder / volume["name"]
    match volume:
        case {"emptyDir": _}:
            path.mkdir()
            path.chmod(0o777)
        case {"secret": secret}:
            path.mkdir()
            data = api.get(f"{namespace}/secrets/{secret['secretName']}")["data"]
            for item in secret["items"]:
                (path / item["path"]).write_bytes(b64decode(data[item["key"]]))
                (path / item["path"]).chmod(secret["defaultMode"])
        case {"persistentVolumeClaim": claim}:
            bound_claim = api.get(f"{namespace}/persistentvolumeclaims/{claim['claimName']}")
            name = bound_claim["spec"]["volumeName"]
            path = Path(api.get(f"persistentvolumes/{name}")["spec"]["local"]["path"])
            # A kubelet does not change the group of a read-only volume.
            if claim.get("readOnly"):
                return path
        case _:
            raise Failure(f"this kind of volume is not implemented: {volume}")

    _apply_fs_group(path, pod["spec"]["securityContext"]["fsGroup"])
    return Path(path)


def write_resolver_files(pod: Any, address: str, nameserver: str, folder: Path) -> dict[Path, str]:
    """Writes `hosts` and `resolv.conf`, and maps each file to its path in the containers."""
    spec, service_domain = pod["spec"], f"{pod['metadata']['namespace']}.svc.cluster.local"
    host_names = (
        f"{spec['hostname']}.{spec['subdomain']}.{service_domain} {spec['hostname']}"
        if "subdomain" in spec
        else pod["metadata"]["name"]
    )

    (folder / "hosts").write_text(f"127.0.0.1 localhost\n::1 localhost\n{address} {host_names}\n")
    (folder / "resolv.conf").write_text(
        f"search {service_domain} svc.cluster.local cluster.local\nnameserver {nameserver}\n"
        "options ndots:5\n"
    )
    return {folder / name: f"/etc/{name}" for name in ["hosts", "resolv.conf"]}


def _apply_fs_group(root: Path, group: int) -> None:
    """Applies `fsGroup` with the policy OnRootMismatch: only if the root has another group."""
    if root.stat().st_gid != group:
        for path in [root, *root.rglob("*")]:
            os.chown(path, uid=-1, gid=group)
            # With the setgid bit, new files inherit the group of their folder.
            added_mode = (stat.S_ISGID | 0o770) if path.is_dir() else 0o660
            path.chmod(path.stat().st_mode | added_mode)

"""The command line.

A store is the cluster of etcd or Quorate in which Kubernetes keeps its data. `trial` starts
Kubernetes on a store, and measures it during faults.
"""

import argparse
import math
import os
import subprocess
from collections.abc import Callable
from functools import partial
from pathlib import Path

from launcher import arguments, binaries
from launcher.processes import ROOT, Failure, log_progress
from launcher.verdict import exit_code

from . import manifests, preflight, programs, shop, trial
from .faults import FAULTS, Fault
from .store import StoreKind

STORES = ["quorate", "balancer", "etcd"]
NAMESPACE_RESTORE_PAGE = "docs/how-to/namespace.md"


def main(description: str) -> int:
    return exit_code(partial(_run, _parse(description)))


def _run(args: argparse.Namespace) -> None:
    kubernetes_dir = programs.kubernetes()
    if args.command == "install":
        # Like `programs.kubernetes`, this installs the program if it is missing.
        programs.helm()
    elif args.command == "manifests":
        with trial.running_cluster(_store_kind("quorate"), kubernetes_dir) as cluster:
            _check_manifests(cluster, kubernetes_dir)
    elif args.command == "page":
        with trial.running_cluster(_store_kind("quorate"), kubernetes_dir) as cluster:
            _run_namespace_restore_page(cluster, kubernetes_dir)
    elif args.command == "preflight":
        # Checks that kubeadm accepts Quorate as an external etcd.
        preflight.check(kubernetes_dir)
    elif args.command == "up":
        _run_until_interrupted(_store_kind(args.stores[0]), kubernetes_dir)
    elif args.command == "run":
        _compare_stores(
            [_store_kind(name) for name in args.stores],
            kubernetes_dir,
            _fault_sequence(args.faults, args.rounds),
            args.pods,
        )


def _parse(description: str) -> argparse.Namespace:
    parser = arguments.parser(description)
    add = parser.add_argument
    add(
        "command",
        nargs="?",
        default="run",
        choices=["run", "up", "manifests", "page", "preflight", "install"],
    )
    add(
        "--short",
        action="store_true",
        help="Quorate alone, and each fault once; the flags below take precedence",
    )
    add(
        "--stores",
        type=arguments.list_of(STORES),
        help="some of quorate,balancer,etcd; balancer is Quorate behind its balancer",
    )
    add("--faults", type=arguments.list_of(FAULTS), help=f"some of {','.join(FAULTS)}")
    add(
        "--rounds",
        type=_number_up_to(100),
        help="how often each fault happens, except long-pause (default: 3)",
    )
    add(
        "--pods",
        type=_number_up_to(1000),
        help="how many pods are replaced again and again (default: 20)",
    )

    args = parser.parse_args()
    if args.command == "up" and len(args.stores or []) > 1:
        parser.error("up takes one store")

    args.stores = args.stores or (STORES[:1] if args.short else STORES)
    args.faults = args.faults or [
        name for name, fault in FAULTS.items() if not (args.short and fault.is_long)
    ]
    args.rounds = args.rounds or (1 if args.short else 3)
    args.pods = args.pods or (3 if args.short else 20)
    return args


def _number_up_to(highest: int) -> Callable[[str], int]:
    def parse(text: str) -> int:
        if not text.isdecimal() or not 1 <= int(text) <= highest:
            raise argparse.ArgumentTypeError(f"{text!r} is no number from 1 to {highest}")
        return int(text)

    return parse


def _store_kind(name: str) -> StoreKind:
    if name == "etcd":
        etcd = binaries.etcd()
        version = binaries.version_of_etcd(etcd)
        return StoreKind(
            name, f"etcd {version}", [str(etcd)], {"local": {"imageTag": f"{version}-0"}}
        )
    quorate = binaries.quorate()
    if name == "balancer":
        return StoreKind(
            name,
            "Quorate with its balancer",
            [str(quorate), "node"],
            kubeadm_etcd={},
            balancer=quorate,
        )
    return StoreKind(name, "Quorate", [str(quorate), "node"], kubeadm_etcd={})


def _fault_sequence(names: list[str], rounds: int) -> list[Fault]:
    return [FAULTS[name] for name in names for _ in range(1 if FAULTS[name].is_long else rounds)]


def _compare_stores(
    kinds: list[StoreKind], kubernetes_dir: Path, faults: list[Fault], pods: int
) -> None:
    columns = {}
    try:
        for kind in kinds:
            with trial.running_cluster(kind, kubernetes_dir) as cluster:
                columns[kind.title] = trial.run(cluster, faults, pods)
                if kind.name == "quorate":
                    _run_namespace_restore_page(cluster, kubernetes_dir)
                    _check_manifests(cluster, kubernetes_dir)
    finally:
        # Prints the results of the earlier stores even if a later one has failed.
        if columns:
            print(f"\n{trial.markdown_table(columns)}", flush=True)


def _check_manifests(cluster: trial.Cluster, kubernetes_dir: Path) -> None:
    # Applies the manifests of examples/shop, and then the Kustomize base and the Helm chart.
    shop.check(cluster.plane, cluster.processes, kubernetes_dir)
    manifests.check(cluster.plane, cluster.processes, kubernetes_dir)


def _client_environment(cluster: trial.Cluster) -> dict[str, str]:
    """What kubectl and the command line need to reach the cluster."""
    pki = cluster.processes.folder / "pki/etcd"
    return {
        "KUBECONFIG": str(cluster.plane.kubeconfig),
        "ETCDCTL_ENDPOINTS": ",".join(node.client_url for node in cluster.store.nodes),
        "ETCDCTL_CACERT": str(pki / "ca.crt"),
        "ETCDCTL_CERT": str(pki / "healthcheck-client.crt"),
        "ETCDCTL_KEY": str(pki / "healthcheck-client.key"),
    }


def _run_namespace_restore_page(cluster: trial.Cluster, kubernetes_dir: Path) -> None:
    """Runs the commands of the manual's page on restoring a deleted namespace."""
    log_progress(f"running {NAMESPACE_RESTORE_PAGE}")
    program_variables = {
        "PATH": f"{kubernetes_dir}:{os.environ['PATH']}",
        "QUORATE_BINARY": cluster.store.kind.node_command[0],
    }
    # With --here, the page runs against the cluster that the environment variables name.
    command = [str(ROOT / "scripts/run-pages"), "--here", str(ROOT / NAMESPACE_RESTORE_PAGE)]
    env = os.environ | _client_environment(cluster) | program_variables
    if subprocess.run(command, env=env, check=False).returncode != 0:
        raise Failure(f"the commands of {NAMESPACE_RESTORE_PAGE} have failed")


def _run_until_interrupted(kind: StoreKind, kubernetes_dir: Path) -> None:
    with trial.running_cluster(kind, kubernetes_dir) as cluster:
        print(
            "\n".join(
                f"export {name}={value}" for name, value in _client_environment(cluster).items()
            ),
            flush=True,
        )
        print(f'export PATH="{kubernetes_dir}:$PATH"', flush=True)
        log_progress("running; Ctrl-C stops it, and deletes its data")
        cluster.processes.sleep(math.inf)

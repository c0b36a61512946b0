"""scripts/bench-undo --ttl-keys: how much longer undo and revert take for keys with a TTL than for
plain keys.
"""

import json
import random
import statistics
import time
from argparse import Namespace
from collections import defaultdict

from launcher import binaries
from launcher.client import to_base64
from launcher.processes import Failure, output_of

from .cluster import MeasuredCluster, start_empty_cluster
from .command_line import print_progress

# With this lease ID plus a TTL in seconds, a put creates its own lease.
TTL_REQUEST_BASE = -(0x54544C << 36)
# The leases that the keys of each prefix request in turn.
LEASES = {"plain/": [0], "ttl/": [TTL_REQUEST_BASE + 86_400, TTL_REQUEST_BASE + 30 * 86_400]}
PUTS_PER_TRANSACTION = 128
VALUE_BYTES = 200
# Longer than a store waits before it commits.
IDLE_SECONDS = 1.5
IDLE_CPU_SECONDS_MAX = 0.2


def compare_ttl_keys(args: Namespace) -> None:
    quorate = binaries.quorate()
    seconds: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    with start_empty_cluster([str(quorate), "node"], quorate) as cluster:
        for number in range(args.rounds):
            print_progress(f"round {number + 1} …")
            for kind, leases in LEASES.items():
                timings = _measure(cluster, f"{number}/{kind}", leases, args.ttl_keys)
                for operation, duration in timings.items():
                    seconds[operation][kind].append(duration)

    for operation, by_kind in seconds.items():
        plain, ttl = (statistics.median(by_kind[kind]) for kind in LEASES)
        print(f"{operation}: plain {plain:.2f} s, TTL {ttl:.2f} s ({ttl / plain:.2f} times)")


def _measure(
    cluster: MeasuredCluster, prefix: str, leases: list[int], key_count: int
) -> dict[str, float]:
    """Undoes a deletion of the keys. Then refreshes and deletes them, and reverts both."""
    timings = {}

    def restore(*words: object) -> None:
        for label, flag in ((f"{words[0]}, preview", "--dry-run"), (str(words[0]), "--yes")):
            _wait_until_idle(cluster)
            started = time.monotonic()
            output_of(cluster.command(*words, flag, "--command-timeout=60s"))
            timings[label] = time.monotonic() - started

        count = output_of(cluster.command("get", prefix, "--prefix", "--count-only"))
        if int(count) != key_count:
            raise Failure(f"{words[0]} has restored {int(count)} of {key_count} keys")

    _write_keys(cluster, prefix, leases, key_count)
    deletion = _delete_keys(cluster, prefix)
    restore("undo", deletion)

    _write_keys(cluster, prefix, leases, key_count)
    _delete_keys(cluster, prefix)
    restore("revert", prefix, "--prefix", "--to", deletion - 1)
    return timings


def _wait_until_idle(cluster: MeasuredCluster) -> None:
    """Stores finish a write in the background, which must not count towards the next command."""
    while True:
        before = cluster.cpu_seconds()
        time.sleep(IDLE_SECONDS)
        if cluster.cpu_seconds() - before < IDLE_CPU_SECONDS_MAX:
            return


def _write_keys(cluster: MeasuredCluster, prefix: str, leases: list[int], key_count: int) -> None:
    """Writes the keys in random order, as an application writes its sessions."""
    numbers = random.sample(range(key_count), key_count)
    leader = cluster.leader()
    for start in range(0, key_count, PUTS_PER_TRANSACTION):
        puts = [
            {
                "key": to_base64(f"{prefix}{number:09}"),
                "value": to_base64(random.randbytes(VALUE_BYTES // 2).hex()),
                "lease": str(leases[number % len(leases)]),
            }
            for number in numbers[start : start + PUTS_PER_TRANSACTION]
        ]
        leader.call("kv/txn", {"success": [{"request_put": put} for put in puts]}).json()


def _delete_keys(cluster: MeasuredCluster, prefix: str) -> int:
    """Returns the revision of the deletion."""
    command = cluster.command("del", prefix, "--prefix", "-w", "json", "--command-timeout=60s")
    return int(json.loads(output_of(command))["header"]["revision"])

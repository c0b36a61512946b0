"""scripts/bench-undo: how long it takes to undo a large deletion, and how that affects other
writes.
"""

import hashlib
import json
import os
import subprocess
import time
from argparse import Namespace
from pathlib import Path

from launcher import binaries
from launcher.processes import Failure, output_of

from .cluster import MeasuredCluster, start_empty_cluster
from .command_line import Parser, decimal_text, int_at_least, print_progress, run_benchmark
from .load import LoadResult, in_background, run_load
from .undo_ttl import compare_ttl_keys

PREFIX = "quorate-bench/live/"
VALUE_BYTES = 3000
POLL_SECONDS = 0.2
# The lines of an export before its keys. They are not compared, because one has the revision.
EXPORT_HEADER_LINES = 3


def main(description: str) -> int:
    parser = Parser(description)
    add = parser.add_argument
    add(
        "--mib",
        type=lambda text: [int_at_least(1)(size) for size in text.split(",")],
        default=[256, 1024],
    )
    add("--rate", type=decimal_text, default="500")
    add("--seconds", type=decimal_text, default="20")
    add("--kill-leader", action="store_true")
    add("--import", action="store_true", dest="imports")
    add("--ttl-keys", type=int_at_least(1))
    add("--rounds", type=int_at_least(1), default=3)
    args = parser.parse_args()
    return run_benchmark(compare_ttl_keys if args.ttl_keys else _measure_all, args)


def summary(
    mib: int, seconds: float, memory_mib: int, before: LoadResult, meanwhile: LoadResult
) -> str:
    return (
        f"{mib} MiB: {seconds:.1f} s, {mib / seconds:.1f} MiB/s, {memory_mib} MiB of memory; "
        "other writes: "
        f"p50 {before['p50_ms']:.1f} -> {meanwhile['p50_ms']:.1f} ms, "
        f"p99 {before['p99_ms']:.1f} -> {meanwhile['p99_ms']:.1f} ms "
        f"({meanwhile['p99_ms'] / before['p99_ms']:.2f} times), max {meanwhile['max_ms']:.0f} ms"
    )


def _measure_all(args: Namespace) -> None:
    quorate = binaries.quorate()
    for mib in args.mib:
        # Leaves room for the deleted values, their restored copies and the writes of the loads.
        quota_mib = 2048 + 3 * mib
        with start_empty_cluster(
            [str(quorate), "node", f"--quota-backend-bytes={quota_mib << 20}"], quorate
        ) as cluster:
            _measure(cluster, mib, args)


def _measure(cluster: MeasuredCluster, mib: int, args: Namespace) -> None:
    key_count = (mib << 20) // VALUE_BYTES
    file = cluster.processes.folder / "export.json"

    print_progress(f"writing {mib} MiB …")
    # `--fill` writes every key once, and `--total 1` ends the benchmark after one more request.
    fill = (
        f"put --clients 32 --key-count {key_count} --value-size {VALUE_BYTES} --fill --total 1 "
        "--command-timeout 60s"
    )
    output_of(cluster.command("bench", *fill.split(), "--prefix", PREFIX))
    original_hash = _export_and_hash(cluster, file)

    deletion = output_of(cluster.command("del", PREFIX, "--prefix", "-w", "json"))
    deletion_revision = json.loads(deletion)["header"]["revision"]
    # The first run is a warm-up, during which the nodes finish background work such as compression.
    run_load(_write_load_command(cluster, args.rate, args.seconds))
    before = run_load(_write_load_command(cluster, args.rate, args.seconds))

    print_progress("bringing it back …")
    recovery_words = ("import", file) if args.imports else ("undo", deletion_revision)
    command = cluster.command(*recovery_words, "--yes", "--in-parts")
    # The duration is only an upper limit: the load is interrupted when the command has ended.
    load_seconds_max = 600 + mib
    kill_after_keys = key_count // 3 if args.kill_leader else None
    with in_background(_write_load_command(cluster, args.rate, load_seconds_max)) as load:
        seconds, memory_mib = _measure_command(cluster, command, kill_after_keys)
        load.interrupt()
        meanwhile = load.result()

    if _export_and_hash(cluster, file) != original_hash:
        raise Failure("the keys differ from the original")
    print(summary(mib, seconds, memory_mib, before, meanwhile), flush=True)


def _write_load_command(cluster: MeasuredCluster, rate: str, seconds: object) -> list[str]:
    return cluster.command(
        "bench",
        "put",
        "--clients",
        16,
        "--rate",
        rate,
        "--duration",
        f"{seconds}s",
        "--prefix",
        "quorate-bench/load/",
    )


def _export_and_hash(cluster: MeasuredCluster, file: Path) -> bytes:
    """Exports the prefix to `file`, and returns a hash of its keys and values."""
    with file.open("w+b") as out:
        subprocess.run(cluster.command("export", PREFIX), stdout=out, check=True)
        # Otherwise the kernel would flush the file during the measurement.
        os.fsync(out.fileno())
        out.seek(0)
        for _ in range(EXPORT_HEADER_LINES):
            out.readline()
        return hashlib.file_digest(out, "sha256").digest()


def _measure_command(
    cluster: MeasuredCluster, command: list[str], kill_after_keys: int | None
) -> tuple[float, int]:
    """Returns the seconds that the command takes, and its peak memory in MiB.

    Kills the leader once `kill_after_keys` keys are restored, unless that is None.
    """
    started = time.monotonic()
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        if kill_after_keys is not None:
            count_keys = cluster.command("get", PREFIX, "--prefix", "--count-only")
            while int(output_of(count_keys)) < kill_after_keys:
                if process.poll() is not None:
                    raise Failure("the command has ended before the leader was killed")
                cluster.processes.sleep(POLL_SECONDS)
            print_progress("killing the leader")
            cluster.leader().process.kill()

        # Unlike `process.wait`, this also returns the resource usage.
        _, status, usage = os.wait4(process.pid, 0)
    if status != 0:
        raise Failure(f"the command has failed with exit code {os.waitstatus_to_exitcode(status)}")
    return time.monotonic() - started, usage.ru_maxrss // 1024

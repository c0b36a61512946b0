"""A read of one value that waits for the disk, on a member of Quorate.

strace delays the system call.
"""

import os
import time

from launcher.client import to_base64
from launcher.node import Node
from launcher.processes import Failure

from .cluster import CALL_SECONDS_MAX, Cluster

KEY = "cold"
# Filler writes push the value of `KEY` out of memory, and into a file.
FILLER_WRITES = 8
FILLER_BYTES = 1_000_000


def read_slowly(cluster: Cluster, node: Node) -> None:
    """Makes one read wait for the disk, and returns when its client has given up."""
    node.must_put(KEY, size=2000)
    for _ in range(FILLER_WRITES):
        node.must_put("filler", FILLER_BYTES)
    cluster.wait_until(
        "values are in a file",
        lambda: any(
            file.stat().st_size > FILLER_BYTES for file in node.data.glob("store/*/values/*")
        ),
    )

    first_values_file = min(node.data.glob("store/*/values/*"))
    # The delay exceeds CALL_SECONDS_MAX, the timeout of a request to a node.
    delay = f"inject=pread64:delay_enter={CALL_SECONDS_MAX + 1}s"
    options = ["-e", "trace=pread64", "-e", delay]
    tracer = cluster.processes.start(
        "strace",
        "strace",
        "-f",
        "-o",
        os.devnull,
        "-p",
        node.process.pid,
        *options,
        "-P",
        first_values_file,
    )

    try:
        cluster.wait_until("strace is attached", lambda: "attached" in tracer.last_lines())
        # Evicts the file from the page cache. Only clean pages can be evicted, hence the sync.
        with first_values_file.open("rb") as file:
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

        began = time.monotonic()
        node.call("kv/range", {"key": to_base64(KEY)})
        if time.monotonic() - began < CALL_SECONDS_MAX - 1:
            raise Failure("the read has not waited for the disk")
    finally:
        tracer.terminate()

"""A read of one value that waits for the disk, on a member of Quorate. strace delays the system call."""

import os
import time
from base64 import b64encode

from launcher.node import Node
from launcher.processes import Failure

from .trio import CALL_SECONDS_MAX, Trio

KEY = b64encode(b"cold").decode()
# These push the value out of memory, and into a file.
FILLERS = 8
FILLER_BYTES = 1_000_000


def read_slowly(trio: Trio, node: Node) -> None:
    """Returns when the client has given up."""
    _put(node, KEY, 2000)
    for _ in range(FILLERS):
        _put(node, b64encode(b"filler").decode(), FILLER_BYTES)
    trio.wait_until("values are in a file", lambda: any(file.stat().st_size > FILLER_BYTES for file in node.data.glob("store/*/values/*")))
    first = min(node.data.glob("store/*/values/*"))
    delay = f"inject=pread64:delay_enter={CALL_SECONDS_MAX + 1}s"
    tracer = trio.processes.start("strace", "strace", "-f", "-o", os.devnull, "-p", node.process.pid, "-e", "trace=pread64", "-e", delay, "-P", first)
    try:
        trio.wait_until("strace is attached", lambda: "attached" in tracer.last_lines())
        with first.open("rb") as file:
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        began = time.monotonic()
        node.call("kv/range", {"key": KEY})
        if time.monotonic() - began < CALL_SECONDS_MAX - 1:
            raise Failure("the read has not waited for the disk")
    finally:
        tracer.terminate()


def _put(node: Node, key: str, size: int) -> None:
    response = node.call("kv/put", {"key": key, "value": b64encode(os.urandom(size)).decode()})
    if not response.is_ok:
        raise Failure(f"{node.name} refuses a write: {response}")

"""The uses of aetcd, which has no TLS.

A use is one kind of call that should survive an outage. `runner.py` runs them. A cue is the
signal to make the next call. The script that causes the outage gives one before, one during and one
after the fault.
"""

import asyncio
import threading
from collections.abc import Coroutine
from importlib import import_module
from typing import Any

from . import runner
from .runner import LEASE_TTL_SECONDS, Use

aetcd = import_module("aetcd")
EXISTING_KEY = runner.EXISTING_KEY.encode()
# grpcio supports only one event loop in a process.
LOOP = asyncio.new_event_loop()


def run_blocking(call: Coroutine[Any, Any, Any]) -> Any:
    return asyncio.run_coroutine_threadsafe(call, LOOP).result()


def connect(_use: Use) -> Any:
    return aetcd.Client(
        runner.HOST, int(runner.PORT), options=dict(runner.SEPARATE_CONNECTION_OPTIONS)
    )


def renew_lease(use: Use, client: Any) -> bool:
    lease = run_blocking(client.lease(LEASE_TTL_SECONDS))
    return use.call_on_cues(lambda: run_blocking(lease.refresh()).TTL > 0)


async def next_event(client: Any, key: str) -> Any:
    return await anext(aiter(await client.watch(key.encode())))


USES: runner.LibraryUses = {
    "read": lambda use, client: use.call_on_cues(lambda: run_blocking(client.get(EXISTING_KEY))),
    # `write_on_cues` is like `call_on_cues`, but passes a new key to each call and reports the
    # write.
    "write": lambda use, client: use.write_on_cues(
        lambda key: run_blocking(client.put(key.encode(), b"new"))
    ),
    "lease": renew_lease,
    "watch": lambda use, client: run_blocking(next_event(client, use.key)),
    "lock": lambda use, client: run_blocking(
        client.lock(use.key.encode(), LEASE_TTL_SECONDS).acquire(timeout=None)
    ),
}
threading.Thread(target=LOOP.run_forever, daemon=True).start()
runner.run_library(USES, connect)

"""The uses of python-etcd3, which logs in only once and sets no deadlines.

A use is one kind of call that should survive an outage. `runner.py` runs them. A cue is the
signal to make the next call. The script that causes the outage gives one before, one during and one
after the fault.
"""

import os
from importlib import import_module
from typing import Any

from . import runner
from .runner import EXISTING_KEY, LEASE_TTL_SECONDS, Use

# The library's generated code is too old for the native implementation of protobuf.
os.environ["PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION"] = "python"
etcd3 = import_module("etcd3")


def connect(use: Use) -> Any:
    security = {
        "ca_cert": runner.CA,
        "cert_cert": runner.CERT,
        "cert_key": runner.KEY,
        "user": use.user,
        "password": runner.PASSWORD,
    }
    return etcd3.client(
        runner.HOST,
        int(runner.PORT),
        grpc_options=runner.OWN_CONNECTION,
        **(security if runner.IS_SECURE else {}),
    )


def renew(use: Use, client: Any) -> bool:
    lease = client.lease(LEASE_TTL_SECONDS)
    return use.call_on_cues(lambda: lease.refresh()[0].TTL > 0)


USES: runner.LibraryUses = {
    "read": lambda use, client: use.call_on_cues(lambda: client.get(EXISTING_KEY)[0]),
    "idle": lambda use, client: use.call_before_and_after_fault(
        lambda: client.get(EXISTING_KEY)[0]
    ),
    "write": lambda use, client: use.write_on_cues(lambda key: client.put(key, "new")),
    "read-txn": lambda use, client: use.call_on_cues(
        lambda: client.transaction([], [client.transactions.get(EXISTING_KEY)], [])[1][0]
    ),
    "write-txn": lambda use, client: use.write_on_cues(
        lambda key: client.put_if_not_exists(key, "new")
    ),
    "lease": renew,
    "watch": lambda use, client: next(client.watch(use.key)[0]),
    "first-event": lambda use, client: next(client.watch_response(use.key)[0]).events[0],
    "lock": lambda use, client: client.lock(
        use.key.removeprefix("/locks/"), LEASE_TTL_SECONDS
    ).acquire(timeout=None),
    "login": lambda use, _: use.call_on_cues(lambda: connect(use).get(EXISTING_KEY)[0]),
    "token": lambda use, client: use.call_within_token_ttl(lambda: client.get(EXISTING_KEY)[0]),
    "members": lambda use, client: use.call_on_cues(lambda: list(client.members)),
    "status": lambda use, client: use.call_on_cues(lambda: client.status().version),
}
runner.run_library(USES, connect)

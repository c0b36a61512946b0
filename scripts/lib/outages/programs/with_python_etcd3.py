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
        grpc_options=runner.SEPARATE_CONNECTION_OPTIONS,
        **(security if runner.IS_SECURE else {}),
    )


def renew_lease(use: Use, client: Any) -> bool:
    lease = client.lease(LEASE_TTL_SECONDS)
    return use.call_on_cues(lambda: lease.refresh()[0].TTL > 0)


def read(client: Any) -> Any:
    value, _metadata = client.get(EXISTING_KEY)
    return value


def read_in_transaction(client: Any) -> Any:
    _succeeded, responses = client.transaction(
        compare=[], success=[client.transactions.get(EXISTING_KEY)], failure=[]
    )
    return responses[0]


def next_event(use: Use, client: Any) -> Any:
    events, _cancel = client.watch(use.key)
    return next(events)


def event_of_next_response(use: Use, client: Any) -> Any:
    """Fails if the response has no events, as in a progress notification."""
    responses, _cancel = client.watch_response(use.key)
    return next(responses).events[0]


USES: runner.LibraryUses = {
    "read": lambda use, client: use.call_on_cues(lambda: read(client)),
    "idle": lambda use, client: use.call_before_and_after_fault(lambda: read(client)),
    "write": lambda use, client: use.write_on_cues(lambda key: client.put(key, "new")),
    "read-txn": lambda use, client: use.call_on_cues(lambda: read_in_transaction(client)),
    "write-txn": lambda use, client: use.write_on_cues(
        lambda key: client.put_if_not_exists(key, "new")
    ),
    "lease": renew_lease,
    "watch": next_event,
    "first-event": event_of_next_response,
    # The library puts "/locks/" in front of the name to form the key.
    "lock": lambda use, client: client.lock(
        use.key.removeprefix("/locks/"), LEASE_TTL_SECONDS
    ).acquire(timeout=None),
    "login": lambda use, _: use.call_on_cues(lambda: read(connect(use))),
    # Calls often enough to keep the token valid, but less than once per TTL on each member.
    "token": lambda use, client: use.call_within_token_ttl(lambda: read(client)),
    "members": lambda use, client: use.call_on_cues(lambda: list(client.members)),
    "status": lambda use, client: use.call_on_cues(lambda: client.status().version),
}
runner.run_library(USES, connect)

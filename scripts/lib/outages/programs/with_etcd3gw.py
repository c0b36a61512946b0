"""The uses of etcd3gw, which calls the JSON gateway.

A use is one kind of call that should survive an outage. `runner.py` runs them. A cue is the
signal to make the next call. The script that causes the outage gives one before, one during and one
after the fault.
"""

from base64 import b64encode
from collections.abc import Callable
from importlib import import_module
from typing import Any

from . import runner
from .runner import EXISTING_KEY, LEASE_TTL_SECONDS, Use, UseFailed

etcd3gw = import_module("etcd3gw")
original_read_events = etcd3gw.watch._watch


def to_base64(text: str) -> str:
    return b64encode(text.encode()).decode()


def post(client: Any, method: str, **request: object) -> Any:
    """Calls a method of the gateway for which the library has no function."""
    return client.post(client.get_url(method), json=request)


def connect(use: Use) -> Any:
    tls = {}
    if runner.IS_SECURE:
        tls = {
            "protocol": "https",
            "ca_cert": runner.CA,
            "cert_cert": runner.CERT,
            "cert_key": runner.KEY,
        }
    client = etcd3gw.client(runner.HOST, int(runner.PORT), api_path="/v3/", **tls)

    if runner.IS_SECURE:
        login = post(client, "auth/authenticate", name=use.user, password=runner.PASSWORD)
        client.session.headers["Authorization"] = login["token"]
    return client


def renew_lease(use: Use, client: Any) -> bool:
    lease = client.lease(LEASE_TTL_SECONDS)
    return use.call_on_cues(lambda: lease.refresh() > 0)


def acquire_with_new_lease(use: Use, client: Any, method: str) -> Any:
    lease = client.lease(LEASE_TTL_SECONDS)
    return post(client, method, name=to_base64(use.lock_name), lease=lease.id)


def read_events_and_report_end(response: Any, callback: Callable[[object], None]) -> None:
    """Replaces the library's reader of a watch, and also passes its end to the callback.

    The library hides the end of a watch, so the use would wait forever, and report no reason.
    """
    try:
        original_read_events(response, callback)
    except Exception as error:  # noqa: BLE001 - `watch` raises it again.
        callback(error)
    else:
        callback(UseFailed("the watch has ended"))


def watch(use: Use, client: Any) -> Any:
    etcd3gw.watch._watch = read_events_and_report_end
    events, _cancel = client.watch(use.key)
    event = next(events)
    if isinstance(event, Exception):
        raise event
    return event


READ_TXN = {"success": [{"request_range": {"key": to_base64(EXISTING_KEY)}}]}
USES: runner.LibraryUses = {
    "read": lambda use, client: use.call_on_cues(lambda: client.get(EXISTING_KEY)),
    "idle": lambda use, client: use.call_before_and_after_fault(lambda: client.get(EXISTING_KEY)),
    "write": lambda use, client: use.write_on_cues(lambda key: client.put(key, "new")),
    # Unlike "write", this writes continuously during the fault, and those writes may fail.
    "writer": lambda use, client: use.keep_writing(lambda key: client.put(key, "new")),
    "read-txn": lambda use, client: use.call_on_cues(
        lambda: client.transaction(READ_TXN)["succeeded"]
    ),
    "write-txn": lambda use, client: use.write_on_cues(lambda key: client.create(key, "new")),
    "lease": renew_lease,
    "watch": watch,
    "lock": lambda use, client: acquire_with_new_lease(use, client, "lock/lock")["key"],
    "election": lambda use, client: acquire_with_new_lease(use, client, "election/campaign")[
        "leader"
    ],
    "login": lambda use, _: use.call_on_cues(lambda: connect(use).get(EXISTING_KEY)),
    # Calls so rarely that each of three members sees the token less than once per TTL.
    "token": lambda use, client: use.call_within_token_ttl(lambda: client.get(EXISTING_KEY)),
    "auth-read": lambda use, client: use.call_on_cues(
        lambda: post(client, "auth/role/list")["roles"]
    ),
    "members": lambda use, client: use.call_on_cues(client.members),
    "status": lambda use, client: use.call_on_cues(client.status),
}
runner.run_library(USES, connect)

"""The uses of plain grpcio. Its calls wait for a connection, and are never repeated.

A use is one kind of call that should survive an outage. `runner.py` runs them. A cue is the
signal to make the next call. The script that causes the outage gives one before, one during and one
after the fault.
"""

from importlib import import_module
from pathlib import Path
from queue import SimpleQueue
from typing import Any

from . import runner
from .runner import DEADLINE_SECONDS, LEASE_TTL_SECONDS, Use, UseFailed

grpc = import_module("grpc")
messages = import_module("aetcd.rpc.rpc_pb2")
RANGE_REQUEST_FIELDS = {"key": runner.EXISTING_KEY.encode()}


class Connection:
    def __init__(self, use: Use) -> None:
        self.options: dict[str, object] = {"wait_for_ready": True}
        if not runner.IS_SECURE:
            self.channel = grpc.insecure_channel(
                runner.ENDPOINT, runner.SEPARATE_CONNECTION_OPTIONS
            )
            return

        files = [Path(file).read_bytes() for file in [runner.CA, runner.KEY, runner.CERT]]
        self.channel = grpc.secure_channel(
            runner.ENDPOINT,
            grpc.ssl_channel_credentials(*files),
            runner.SEPARATE_CONNECTION_OPTIONS,
        )

        login = self.call("Auth/Authenticate", name=use.user, password=runner.PASSWORD)
        self.options["metadata"] = [("token", login.token)]

    def call(self, method: str, **fields: object) -> Any:
        service, name = method.split("/")
        descriptor = messages.DESCRIPTOR.services_by_name[service].methods_by_name[name]
        request = getattr(messages, descriptor.input_type.name)(**fields).SerializeToString()

        rpc = self.channel.unary_unary(f"/etcdserverpb.{method}")
        response = rpc(request, DEADLINE_SECONDS, **self.options)
        return getattr(messages, descriptor.output_type.name).FromString(response)

    def call_and_read_stream(self, method: str, request: Any) -> bytes:
        rpc = self.channel.unary_stream(f"/etcdserverpb.{method}")
        return b"".join(rpc(request.SerializeToString(), DEADLINE_SECONDS, **self.options))

    def put(self, key: str) -> Any:
        return self.call("KV/Put", key=key.encode())

    def read(self) -> Any:
        return self.call("KV/Range", **RANGE_REQUEST_FIELDS).kvs

    def read_as_stream(self) -> bool:
        method = "KV/RangeStream" if runner.HAS_RANGE_STREAM else "KV/Range"
        return RANGE_REQUEST_FIELDS["key"] in self.call_and_read_stream(
            method, messages.RangeRequest(**RANGE_REQUEST_FIELDS)
        )


def read_first_event(use: Use, connection: Connection) -> bool:
    requests: SimpleQueue[bytes] = SimpleQueue()
    requests.put(
        messages.WatchRequest(create_request={"key": use.key.encode()}).SerializeToString()
    )
    watch = connection.channel.stream_stream(
        "/etcdserverpb.Watch/Watch", response_deserializer=messages.WatchResponse.FromString
    )

    # The queue never yields None, so the request stream stays open after the first request.
    response = next(
        response
        for response in watch(iter(requests.get, None), **connection.options)
        if not response.created
    )
    if not response.events:
        raise UseFailed(f"a response without events: {response}")
    return True


def acquire_lock_or_leadership(use: Use, connection: Connection, method: str, lease: int) -> Any:
    """Encodes the request itself, because no installed package has those of locks and elections.

    0x0A is the protobuf tag of the name, and 0x10 that of the lease. The name's length and the
    lease must be below 128, so that each fits into a varint of one byte.
    """
    connection.call("Lease/LeaseGrant", ID=lease, TTL=LEASE_TTL_SECONDS)
    request = bytes([0x0A, len(use.lock_name), *use.lock_name.encode(), 0x10, lease])
    return connection.channel.unary_unary(method)(request, **connection.options)


USES: runner.LibraryUses = {
    "read": lambda use, client: use.call_on_cues(client.read),
    "range-stream": lambda use, client: use.call_on_cues(client.read_as_stream),
    "write": lambda use, client: use.write_on_cues(client.put),
    "writer": lambda use, client: use.keep_writing(client.put),
    "read-txn": lambda use, client: use.call_on_cues(
        lambda: client.call("KV/Txn", success=[{"request_range": RANGE_REQUEST_FIELDS}]).succeeded
    ),
    "write-txn": lambda use, client: use.write_on_cues(
        lambda key: client.call("KV/Txn", success=[{"request_put": {"key": key.encode()}}])
    ),
    "lease-grant": lambda use, client: use.call_on_cues(
        lambda: client.call("Lease/LeaseGrant", TTL=LEASE_TTL_SECONDS).ID
    ),
    "first-event": read_first_event,
    "lock": lambda use, client: acquire_lock_or_leadership(
        use, client, "/v3lockpb.Lock/Lock", lease=1
    ),
    "election": lambda use, client: acquire_lock_or_leadership(
        use, client, "/v3electionpb.Election/Campaign", lease=2
    ),
    "login": lambda use, _: use.call_on_cues(lambda: Connection(use).read()),
    # Calls often enough for the token to stay valid, but reaches each member less than once per
    # TTL.
    "token": lambda use, client: use.call_within_token_ttl(lambda: client.put(use.key)),
    "auth-read": lambda use, client: use.call_on_cues(lambda: client.call("Auth/RoleList").roles),
    "members": lambda use, client: use.call_on_cues(
        lambda: client.call("Cluster/MemberList").members
    ),
    "alarms": lambda use, client: use.call_on_cues(lambda: client.call("Maintenance/Alarm")),
    "hash": lambda use, client: use.call_on_cues(lambda: client.call("Maintenance/HashKV")),
    "snapshot": lambda use, client: use.call_on_cues(
        lambda: client.call_and_read_stream("Maintenance/Snapshot", messages.SnapshotRequest())
    ),
}
runner.run_library(USES, Connection)

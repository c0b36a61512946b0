"""Clients that change keys, leases and users, compact and defragment.

They record every outcome in a ledger, which says what the cluster must contain after a power cut.
"""

import itertools
import zlib
from base64 import b64encode
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from random import Random

from launcher.client import Client, to_base64
from launcher.load import LONG_TTL_SECONDS, Workers
from launcher.node import Node
from launcher.processes import Failure

from .ledger import Change, Ledger

# The state in the ledger of a lease or user that exists.
PRESENT = "present"
# The numbers of items per client are limited, so that starts and checks stay fast.
LEASES_MAX = 1000
USERS_MAX = 100
KEY_GROUPS_MAX = 40
FILLER_BYTES = 1 << 20
USER_NAME_BYTES = 1000
OUTAGE_PAUSE_SECONDS = 0.1


def state_of_key(value_in_base64: str, lease: int) -> str:
    return f"a value with checksum {zlib.crc32(value_in_base64.encode()):08x} and lease {lease}"


class UnknownOutcome(Exception):
    """The outcome of a request is unknown."""


class Writer:
    """Changes items (groups of keys, leases or users) that no other writer touches.

    It takes an item from `_owned_items` to change it, and puts it back only after a response. An
    item with an unknown outcome is therefore never changed again.
    """

    def __init__(self, number: int, ledger: Ledger, random: Random) -> None:
        self._ledger = ledger
        self._random = random
        # Each writer has its own range of numbers for new items.
        self._new_item_numbers = itertools.count((number + 1) * 10**9)
        self._owned_items: list[int] = []

    def change_keys(self, client: Client) -> None:
        """Creates, overwrites or deletes a group of one to four keys, in a single request."""
        existing = self._take_owned_item(KEY_GROUPS_MAX)
        group = existing or next(self._new_item_numbers)
        keys = [f"{group}/{index}" for index in range(1 + group % 4)]

        if existing and self._random.random() < 0.3:
            # The range is the group's prefix: "0" is the character after the slash.
            request = {"key": to_base64(f"{group}/"), "range_end": to_base64(f"{group}0")}
            self._call(client, "kv/deleterange", request, {f"key {key}": None for key in keys})
        else:
            self._put(client, {key: self._random_value() for key in keys}, lease=0)
            self._owned_items.append(group)

    def change_lease(self, client: Client, has_key: bool = False) -> None:
        """Grants a lease, or revokes an earlier one. With `has_key`, a key is attached to it."""
        existing = self._take_owned_item(KEY_GROUPS_MAX if has_key else LEASES_MAX)
        lease = existing or next(self._new_item_numbers)
        keys = [f"leased/{lease}"] if has_key else []

        if existing:
            deleted = [f"lease {lease}", *(f"key {key}" for key in keys)]
            self._call(client, "lease/revoke", {"ID": lease}, dict.fromkeys(deleted))
            return

        self._call(
            client,
            "lease/grant",
            {"ID": lease, "TTL": LONG_TTL_SECONDS},
            {f"lease {lease}": PRESENT},
        )
        for key in keys:
            self._put(client, {key: to_base64(key)}, lease)
        self._owned_items.append(lease)

    def change_lease_with_key(self, client: Client) -> None:
        self.change_lease(client, has_key=True)

    def change_user(self, client: Client) -> None:
        existing = self._take_owned_item(USERS_MAX)
        user = existing or next(self._new_item_numbers)
        # Names are keys in sled, so long ones fill its segments with few requests.
        name = str(user).ljust(USER_NAME_BYTES, "-")

        if existing:
            self._call(client, "auth/user/delete", {"name": name}, {f"user {user}": None})
        else:
            self._call(
                client,
                "auth/user/add",
                {"name": name, "options": {"no_password": True}},
                {f"user {user}": PRESENT},
            )
            self._owned_items.append(user)

    def fill_log(self, client: Client) -> None:
        """Writes a large entry, so that the Raft log starts new segments and reuses old ones.

        The value is in a branch that is not taken, so the store stays small.
        """
        put = {"key": to_base64("never"), "value": to_base64("x" * FILLER_BYTES)}
        self._call(client, "kv/txn", {"failure": [{"request_put": put}]}, change={})

    def compact_or_defragment(self, client: Client) -> None:
        """Now and then, defragments or compacts."""
        choice = self._random.random()
        if choice < 0.03:
            self._call(client, "maintenance/defragment", request={}, change={})
        elif choice < 0.15:
            # Creates a new revision first. An earlier compaction with an unknown outcome may have
            # succeeded, and compacting the same revision twice is an error.
            self.change_keys(client)
            revision = self._ledger.revision
            self._call(client, "kv/compaction", {"revision": revision}, change={})
            self._ledger.compacted = revision

    def _take_owned_item(self, owned_max: int) -> int | None:
        """Takes an existing item to change, or returns None if a new one should be created.

        The more items there are, the more likely it returns one, so there are at most `owned_max`.
        """
        index = self._random.randrange(owned_max)
        return self._owned_items.pop(index) if index < len(self._owned_items) else None

    def _random_value(self) -> str:
        """A value in base64, which can be compressed in half of the cases.

        The sizes cover the ways in which values are stored: inline, in a shared block, or in blocks
        of their own.
        """
        (size,) = self._random.choices([16, 200, 3000, 100_000], weights=[30, 40, 27, 3])
        repeats = self._random.choice([1, 2])
        return b64encode(self._random.randbytes(size // repeats) * repeats).decode()

    def _put(self, client: Client, values: dict[str, str], lease: int) -> None:
        puts = [
            {"request_put": {"key": to_base64(key), "value": value, "lease": lease}}
            for key, value in values.items()
        ]
        change = {f"key {key}": state_of_key(value, lease) for key, value in values.items()}
        self._call(client, "kv/txn", {"success": puts}, change)

    def _call(self, client: Client, method: str, request: object, change: Change) -> None:
        # `change` has the new state of each item that the request changes, or None to delete it.
        response = client.call("POST", f"/v3/{method}", request)
        if response.is_outage:
            self._ledger.unknown.append(change)
            raise UnknownOutcome
        if not response.is_ok:
            raise Failure(f"{method} of {list(change) or request} was refused: {response}")

        revision = int(response.json().get("header", {}).get("revision", 0))
        self._ledger.acknowledge(change, revision)


Step = Callable[[Writer, Client], None]
# What each client does, and the seconds between its requests. Metadata means users and leases.
METADATA_CLIENTS: list[tuple[Step, float]] = [
    (Writer.change_user, 0.02),
    (Writer.change_lease, 0.02),
] * 8
CLIENTS: list[tuple[Step, float]] = [
    *METADATA_CLIENTS,
    *[(Writer.change_keys, 0.02)] * 2,
    (Writer.change_lease_with_key, 0.02),
    (Writer.fill_log, 0.2),
    (Writer.compact_or_defragment, 0.1),
]


class Load(Workers):
    def __init__(self, nodes: list[Node], ledger: Ledger, random: Random) -> None:
        super().__init__()
        self._nodes = nodes
        self._random = random
        self._writers = [
            Writer(number, ledger, Random(random.random())) for number in range(len(CLIENTS))
        ]

    @contextmanager
    def writing(self, writes_keys: bool) -> Iterator[None]:
        """Runs the clients during the block. Unless `writes_keys`, only leases and users change."""
        clients = CLIENTS if writes_keys else METADATA_CLIENTS
        with ExitStack() as connections, self.running():
            for writer, (step, pause_seconds) in zip(self._writers, clients, strict=False):
                node = self._random.choice(self._nodes)
                client = connections.enter_context(closing(node.client()))
                self.repeat(pause_seconds, partial(self._attempt, step, writer, client, node))
            yield

    def _attempt(self, step: Step, writer: Writer, client: Client, node: Node) -> None:
        try:
            step(writer, client)
        except UnknownOutcome:
            # Waits for the node, because the writer gives up an item with each unknown outcome.
            while not self.stopping.wait(OUTAGE_PAUSE_SECONDS) and not node.is_ready():
                pass

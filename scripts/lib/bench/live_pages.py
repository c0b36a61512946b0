"""Open front pages, which receive each new name as a server-sent event."""

import resource
import selectors
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from secrets import token_hex

from launcher.processes import HOST, Failure

from .name_system import NameSystem

READ_BYTES = 1 << 20
# A page gets this instead of names that it has missed, and then reloads the list.
MISSED_EVENT = b"event: missed"
# How much of a stream is kept, to find a text that is split between two reads.
OVERLAP_BYTES = 64
POLL_SECONDS = 0.1
DELIVERY_SECONDS_MAX = 60


class LivePages:
    def __init__(self, system: NameSystem, selector: selectors.BaseSelector) -> None:
        self._system = system
        self._selector = selector
        self._stream_ends: dict[socket.socket, bytes] = {}
        # How many pages have fallen so far behind that they were told to reload.
        self.reloads = 0

    def open(self, connection: socket.socket, revision: int) -> None:
        # Over HTTP/1.0, the stream is not divided into chunks.
        connection.sendall(f"GET /events?after={revision} HTTP/1.0\r\n\r\n".encode())
        head = connection.recv(READ_BYTES)
        if b" 200 " not in head.partition(b"\r\n")[0]:
            raise Failure(f"a page cannot listen for names: {head!r}")
        self._selector.register(connection, selectors.EVENT_READ)
        self._stream_ends[connection] = b""

    def read_until(self, is_done: Callable[[], bool]) -> None:
        while not is_done():
            for _ in self._read_available():
                pass

    def confirm_delivery(self) -> None:
        """Registers a name, and waits until every page has received it or has to reload."""
        name = f"last {token_hex(8)}"
        self._system.client().call_once("POST", "/api/names", {"name": name}).json()

        waiting = set(self._stream_ends)
        deadline = time.monotonic() + DELIVERY_SECONDS_MAX
        while waiting := waiting & self._stream_ends.keys():
            if time.monotonic() > deadline:
                raise Failure(f"{len(waiting)} pages have not received the last name")
            waiting -= {page for page, text in self._read_available() if name.encode() in text}

    def _read_available(self) -> Iterator[tuple[socket.socket, bytes]]:
        for key, _ in self._selector.select(POLL_SECONDS):
            page = key.fileobj
            assert isinstance(page, socket.socket)
            received = page.recv(READ_BYTES)
            if not received:
                raise Failure("the stream of a page has ended")

            text = self._stream_ends[page] + received
            self._stream_ends[page] = text[-OVERLAP_BYTES:]
            if MISSED_EVENT in self._stream_ends[page]:
                self.reloads += 1
                self._selector.unregister(page)
                del self._stream_ends[page]
            yield page, text


@contextmanager
def open_pages(system: NameSystem, count: int) -> Iterator[LivePages]:
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))

    revision = system.front_page_number("data-revision")
    with ExitStack() as stack:
        pages = LivePages(system, stack.enter_context(selectors.DefaultSelector()))
        for _ in range(count):
            address = (HOST, system.balancer.web_port)
            connection = socket.create_connection(address, DELIVERY_SECONDS_MAX)
            pages.open(stack.enter_context(connection), revision)
        yield pages

"""gRPC streams for clients that mostly wait.

They implement so little of HTTP/2 that a script can hold a thousand of them, and can choose not to
read. The JSON gateway would be simpler, but it takes another path through both stores, and costs
etcd much more.
"""

import selectors
import socket
import struct
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from launcher.processes import HOST, Failure

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
ACK = END_STREAM = 1
END_HEADERS = 4
NO_FLAGS = 0
FRAME_HEADER_BYTES = 9
# Frames with this stream ID apply to the whole connection.
CONNECTION_ID = 0
# The ID of the only stream on each connection.
STREAM_ID = 1
INITIAL_WINDOW_BYTES = 65_535
WAIT_SECONDS_MAX = 60


def encode_varint(number: int) -> bytes:
    return (
        bytes([number])
        if number < 0x80
        else bytes([number & 0x7F | 0x80]) + encode_varint(number >> 7)
    )


def encode_field(number: int, content: bytes) -> bytes:
    """Encodes a length-delimited protobuf field (wire type 2)."""
    return encode_varint(number << 3 | 2) + encode_varint(len(content)) + content


def encode_frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3, "big") + struct.pack(">BBI", kind, flags, stream) + payload


class Stream:
    """One call on its own connection.

    Unless `is_reading` is true, the flow control window is never extended, so the server sees a
    client that has stopped reading.
    """

    def __init__(self, port: int, method: str, is_reading: bool) -> None:
        self.socket = socket.create_connection((HOST, port), WAIT_SECONDS_MAX)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.has_ended = False
        self.has_data = threading.Event()
        self._is_reading = is_reading
        self._buffer = b""
        self._consumed_bytes = 0
        self._send_lock = threading.Lock()

        headers = {
            ":method": "POST",
            ":scheme": "http",
            ":path": f"/etcdserverpb.{method}",
            ":authority": HOST,
        }
        headers |= {"content-type": "application/grpc", "te": "trailers"}
        # HPACK literals, without indexing and without Huffman coding.
        literals = b"".join(
            b"\0"
            + encode_varint(len(name))
            + name.encode()
            + encode_varint(len(value))
            + value.encode()
            for name, value in headers.items()
        )
        self._send_frames(
            PREFACE
            + encode_frame(SETTINGS, NO_FLAGS, CONNECTION_ID, b"")
            + encode_frame(HEADERS, END_HEADERS, STREAM_ID, literals)
        )

    def send(self, message: bytes) -> None:
        """Ignores the server's window, which a few small messages a second do not fill."""
        # gRPC prefixes a message with a compression flag and its length.
        self._send_frames(
            encode_frame(DATA, NO_FLAGS, STREAM_ID, struct.pack(">BI", 0, len(message)) + message)
        )

    def receive(self) -> None:
        try:
            received = self.socket.recv(1 << 16)
            self.has_ended |= not received
            self._buffer += received
            # A frame header has three bytes of length, then the kind, the flags and the stream ID.
            while len(self._buffer) >= (
                end := FRAME_HEADER_BYTES + int.from_bytes(self._buffer[:3], "big")
            ):
                kind, flags = self._buffer[3], self._buffer[4]
                self._handle_frame(kind, flags, self._buffer[FRAME_HEADER_BYTES:end])
                self._buffer = self._buffer[end:]
        except OSError:
            self.has_ended = True

    def _handle_frame(self, kind: int, flags: int, payload: bytes) -> None:
        if kind in (SETTINGS, PING) and not flags & ACK:
            self._send_frames(
                encode_frame(kind, ACK, CONNECTION_ID, payload if kind == PING else b"")
            )
        elif kind in (RST_STREAM, GOAWAY) or (kind in (DATA, HEADERS) and flags & END_STREAM):
            self.has_ended = True
        elif kind == DATA:
            self.has_data.set()
            self._consumed_bytes += len(payload)
            if self._is_reading and self._consumed_bytes > INITIAL_WINDOW_BYTES // 4:
                increment = struct.pack(">I", self._consumed_bytes)
                self._consumed_bytes = 0
                self._send_frames(
                    encode_frame(WINDOW_UPDATE, NO_FLAGS, CONNECTION_ID, increment)
                    + encode_frame(WINDOW_UPDATE, NO_FLAGS, STREAM_ID, increment)
                )

    def _send_frames(self, frames: bytes) -> None:
        with self._send_lock:
            self.socket.sendall(frames)


def watch_prefix(watches: list[Stream], prefix: str) -> None:
    """Creates a watch on each stream."""
    # A WatchRequest with `create_request` (1), which has `key` (1) and `range_end` (2).
    request = encode_field(
        1, encode_field(1, prefix.encode()) + encode_field(2, prefix.encode() + b"\xff")
    )
    for watch in watches:
        watch.send(request)
    wait_for_responses(watches)


def wait_for_responses(streams: list[Stream]) -> None:
    if not all(stream.has_data.wait(WAIT_SECONDS_MAX) for stream in streams):
        raise Failure("a stream got no response")


@contextmanager
def open_streams(ports: list[int], method: str, is_reading: bool) -> Iterator[list[Stream]]:
    """A stream to each of the ports. A thread answers the pings of the servers."""
    streams = [Stream(port, method, is_reading) for port in ports]
    stopping = threading.Event()

    def receive() -> None:
        with selectors.DefaultSelector() as selector:
            for stream in streams:
                selector.register(stream.socket, selectors.EVENT_READ, stream)
            while not stopping.is_set():
                for key, _ in selector.select(timeout=0.1):
                    key.data.receive()
                    if key.data.has_ended:
                        selector.unregister(key.fileobj)

    thread = threading.Thread(target=receive, daemon=True)
    thread.start()
    try:
        yield streams
    finally:
        stopping.set()
        thread.join()
        for stream in streams:
            stream.socket.close()

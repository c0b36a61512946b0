"""Makes gRPC calls, and prints the outcome of each as JSON. Usage: ask_rpc.py PORT"""

import json
import queue
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

import grpc

TIMEOUT_SECONDS = 60
channel = grpc.insecure_channel(
    f"127.0.0.1:{sys.argv[1]}", [("grpc.enable_http_proxy", 0), ("grpc.enable_retries", 0)]
)


def unary(method, request=b"", **options):
    return channel.unary_unary(f"/test.Peer/{method}").with_call(
        request, timeout=TIMEOUT_SECONDS, **options
    )


def metadata():
    """Returns a header of the response, and the trailers, which echo what the server received."""
    _, call = unary(
        "Echo",
        metadata=[
            ("note", "a"),
            ("note", "b"),
            ("note-bin", b"\x00\xff"),
            ("x-forwarded-for", "10.1.1.1"),
        ],
    )
    return [dict(call.initial_metadata())["first"], repr(call.trailing_metadata())]


def server_stream():
    numbers = []
    try:
        numbers.extend(channel.unary_stream("/test.Peer/Count")(b"1000", timeout=TIMEOUT_SECONDS))
    except grpc.RpcError as error:
        return [len(numbers), error.code().name, error.details()]


def conversation():
    """Each message is only sent after the response to the one before it."""
    words = queue.Queue()
    responses = channel.stream_stream("/test.Peer/Upper")(
        iter(words.get, None), timeout=TIMEOUT_SECONDS
    )

    heard = []
    for word in b"one", b"two", b"three":
        words.put(word)
        heard.append(next(responses).decode())

    words.put(None)
    return [heard, list(responses), responses.code().name]


def cancellation():
    """Whether the server notices a cancellation, which it reports by creating the marker file."""
    with tempfile.TemporaryDirectory() as folder:
        marker = Path(folder, "ended")
        call = channel.unary_stream("/test.Peer/Hang")(str(marker).encode())
        next(call)
        call.cancel()

        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not marker.exists() and time.monotonic() < deadline:
            time.sleep(0.01)
        return marker.exists()


def outcome(call):
    try:
        return call()
    except grpc.RpcError as error:
        return [
            error.code().name,
            error.details(),
            repr(dict(error.trailing_metadata()).get("details-bin")),
        ]


# About 3 MB, which is below gRPC's default limit of 4 MiB for a message.
LARGE = bytes(range(256)) * 12_000
CALLS = {
    "calls on one connection, by server": lambda: sorted(
        Counter(unary("Port")[0] for _ in range(20)).values()
    ),
    "an empty message": lambda: unary("Echo")[0].decode(),
    "a large message": lambda: unary("Echo", LARGE)[0] == LARGE,
    "a compressed message": lambda: (
        unary("Echo", LARGE, compression=grpc.Compression.Gzip)[0] == LARGE
    ),
    "metadata": metadata,
    "a deadline": lambda: unary("HasDeadline")[0].decode(),
    "an error": lambda: unary("Fail"),
    "an unknown method": lambda: unary("Missing"),
    "a stream from the server": server_stream,
    "a stream from the client": lambda: len(
        channel.stream_unary("/test.Peer/Join")(iter([b"x" * 1000] * 500), timeout=TIMEOUT_SECONDS)
    ),
    "a conversation": conversation,
    "a cancellation reaches the server": cancellation,
}
print(json.dumps({name: outcome(call) for name, call in CALLS.items()}))

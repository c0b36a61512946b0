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


def call_unary(method, request=b"", **options):
    """Calls a unary method, and returns the response and the call object."""
    return channel.unary_unary(f"/test.Peer/{method}").with_call(
        request, timeout=TIMEOUT_SECONDS, **options
    )


def unary_response(method, request=b"", **options):
    response, _ = call_unary(method, request, **options)
    return response


def echo_metadata():
    """Returns a header of the response, and the trailers, which echo what the server received."""
    _, call = call_unary(
        "Echo",
        metadata=[
            ("note", "a"),
            ("note", "b"),
            ("note-bin", b"\x00\xff"),
            ("x-forwarded-for", "10.1.1.1"),
        ],
    )
    return [dict(call.initial_metadata())["first"], repr(call.trailing_metadata())]


def read_server_stream():
    """Returns the number of messages, and the error with which the server ends the stream."""
    numbers = []
    try:
        numbers.extend(channel.unary_stream("/test.Peer/Count")(b"1000", timeout=TIMEOUT_SECONDS))
    except grpc.RpcError as error:
        return [len(numbers), error.code().name, error.details()]


def exchange_messages():
    """Sends each message of a bidirectional stream after the response to the previous one."""
    words = queue.Queue()
    responses = channel.stream_stream("/test.Peer/Upper")(
        iter(words.get, None), timeout=TIMEOUT_SECONDS
    )

    replies = []
    for word in b"one", b"two", b"three":
        words.put(word)
        replies.append(next(responses).decode())

    # None ends the request stream.
    words.put(None)
    return [replies, list(responses), responses.code().name]


def is_cancellation_noticed():
    """Cancels a call. The server reports the cancellation by creating the marker file."""
    with tempfile.TemporaryDirectory() as folder:
        marker = Path(folder, "ended")
        call = channel.unary_stream("/test.Peer/Hang")(str(marker).encode())
        next(call)
        call.cancel()

        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not marker.exists() and time.monotonic() < deadline:
            time.sleep(0.01)
        return marker.exists()


def result_or_error(call):
    try:
        return call()
    except grpc.RpcError as error:
        return [
            error.code().name,
            error.details(),
            repr(dict(error.trailing_metadata()).get("details-bin")),
        ]


# About 3 MB, which is below gRPC's default limit of 4 MiB for a message.
LARGE_MESSAGE = bytes(range(256)) * 12_000
CALLS = {
    "calls on one connection, by server": lambda: sorted(
        Counter(unary_response("Port") for _ in range(20)).values()
    ),
    "an empty message": lambda: unary_response("Echo").decode(),
    "a large message": lambda: unary_response("Echo", LARGE_MESSAGE) == LARGE_MESSAGE,
    "a compressed message": lambda: (
        unary_response("Echo", LARGE_MESSAGE, compression=grpc.Compression.Gzip) == LARGE_MESSAGE
    ),
    "metadata": echo_metadata,
    "a deadline": lambda: unary_response("HasDeadline").decode(),
    "an error": lambda: call_unary("Fail"),
    "an unknown method": lambda: call_unary("Missing"),
    "a stream from the server": read_server_stream,
    "a stream from the client": lambda: len(
        channel.stream_unary("/test.Peer/Join")(iter([b"x" * 1000] * 500), timeout=TIMEOUT_SECONDS)
    ),
    "a conversation": exchange_messages,
    "a cancellation reaches the server": is_cancellation_noticed,
}
print(json.dumps({name: result_or_error(call) for name, call in CALLS.items()}))

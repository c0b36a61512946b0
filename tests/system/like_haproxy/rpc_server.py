"""A gRPC server whose messages are plain bytes. Usage: rpc_server.py PORT"""

import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc

PORT = sys.argv[1]


def echo(request, context):
    seen = [
        (name, value)
        for name, value in context.invocation_metadata()
        if name.startswith(("note", "x-forwarded-for"))
    ]
    context.send_initial_metadata([("first", "1")])
    context.set_trailing_metadata(sorted(seen))
    return request


def fail(request, context):
    context.set_trailing_metadata([("details-bin", b"\x00\xff")])
    context.abort(grpc.StatusCode.FAILED_PRECONDITION, "100 % wrong: größer")


def count(request, context):
    yield from (str(number).encode() for number in range(int(request)))
    context.abort(grpc.StatusCode.OUT_OF_RANGE, "no more numbers")


def hang(request, context):
    """Waits until the call is cancelled, and then creates the file that the request names."""
    ended = threading.Event()
    context.add_callback(ended.set)
    yield b"waiting"
    ended.wait()
    Path(request.decode()).touch()


methods = {
    "Echo": grpc.unary_unary_rpc_method_handler(echo),
    "Fail": grpc.unary_unary_rpc_method_handler(fail),
    "Port": grpc.unary_unary_rpc_method_handler(lambda request, context: PORT.encode()),
    # Without a deadline, the remaining time is far more than 1,000 seconds.
    "HasDeadline": grpc.unary_unary_rpc_method_handler(
        lambda request, context: str(context.time_remaining() < 1000).encode()
    ),
    "Count": grpc.unary_stream_rpc_method_handler(count),
    "Hang": grpc.unary_stream_rpc_method_handler(hang),
    "Join": grpc.stream_unary_rpc_method_handler(lambda requests, context: b"".join(requests)),
    "Upper": grpc.stream_stream_rpc_method_handler(
        lambda requests, context: (request.upper() for request in requests)
    ),
}
server = grpc.server(
    ThreadPoolExecutor(8), [grpc.method_handlers_generic_handler("test.Peer", methods)]
)
server.add_insecure_port(f"127.0.0.1:{PORT}")
server.start()
server.wait_for_termination()

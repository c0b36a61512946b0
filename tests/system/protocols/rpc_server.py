"""A gRPC server that allows four streams per connection, and replaces its connections every second.

Usage: rpc_server.py ADDRESS
"""

import asyncio
import contextlib
import os
import sys

import grpc
from grpc_health.v1 import health, health_pb2_grpc


async def get_pid(request, context):
    return b"%d" % os.getpid()


async def hang(request, context):
    await asyncio.Event().wait()


async def linger(request, context):
    """Responds once, and keeps running after the client has cancelled the call."""
    await context.write(b"")
    while True:
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()


async def stream_forever(request, context):
    while True:
        yield bytes(10_000)


async def echo(requests, context):
    """Echoes each message. "die" ends the process instead, and "wait" is echoed after a delay."""
    async for request in requests:
        if request == b"die":
            os._exit(0)
        if request == b"wait":
            await asyncio.sleep(2)
        yield request


async def main():
    options = {"max_concurrent_streams": 4, "max_connection_age_ms": 1000}
    server = grpc.aio.server(options=[(f"grpc.{name}", value) for name, value in options.items()])
    methods = {
        "Who": grpc.unary_unary_rpc_method_handler(get_pid),
        "Hang": grpc.unary_unary_rpc_method_handler(hang),
        "Linger": grpc.unary_stream_rpc_method_handler(linger),
        "Flood": grpc.unary_stream_rpc_method_handler(stream_forever),
        "Echo": grpc.stream_stream_rpc_method_handler(echo),
    }
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("test.Rpc", methods)])
    health_pb2_grpc.add_HealthServicer_to_server(health.aio.HealthServicer(), server)

    server.add_insecure_port(sys.argv[1])
    await server.start()
    await server.wait_for_termination()


asyncio.run(main())

"""Three services that record each request that they execute, and answer with their name and its ID.

`site` is for gunicorn and `chat` for uvicorn. Usage for gRPC: python -m deployed PORT
"""

import asyncio
import sys
import time
from concurrent.futures import ThreadPoolExecutor

SLOW_SECONDS = 1.5


def execute(service, request_id):
    # Each line is appended in one write, so all processes can share the file.
    with open("executed.txt", "ab", buffering=0) as file:
        file.write(request_id + b"\n")
    return service + b" " + request_id


def site(environ, start_response):
    request_id = environ["wsgi.input"].read()
    body = execute(b"site", request_id) if request_id else b"ok"
    start_response("200 OK", [("content-length", str(len(body)))])
    return [body]


async def chat(scope, receive, send):
    if scope["type"] == "websocket":
        await receive()
        await send({"type": "websocket.accept"})
        while (message := await receive())["type"] == "websocket.receive":
            await send({"type": "websocket.send", "bytes": execute(b"chat", message["bytes"])})
        return

    request_id = (await receive()).get("body")
    if scope["path"].endswith("/slow"):
        await asyncio.sleep(SLOW_SECONDS)
    body = execute(b"chat", request_id) if request_id else b"ok"
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": body})


def slow_stream(request_id, _context):
    yield b"first"
    time.sleep(SLOW_SECONDS)
    yield execute(b"rpc", request_id)


def serve_grpc(port):
    import grpc

    methods = {
        "Call": grpc.unary_unary_rpc_method_handler(lambda request, _: execute(b"rpc", request)),
        "Stream": grpc.unary_stream_rpc_method_handler(slow_stream),
    }
    handler = grpc.method_handlers_generic_handler("test.Rpc", methods)
    server = grpc.server(ThreadPoolExecutor(8), [handler])
    server.add_insecure_port(f"127.0.0.1:{port}")
    server.start()
    server.wait_for_termination()


if __name__ == "__main__":
    serve_grpc(sys.argv[1])

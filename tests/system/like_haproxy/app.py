"""One web application for WSGI and ASGI servers.

Most of its pages describe the request that arrived.
"""

import gzip
import hashlib
import json
from http import HTTPStatus
from urllib.parse import unquote

# The balancer adds these, and HAProxy does not. Other tests check them.
BALANCER_HEADERS = {"cdn-loop", "x-request-id", "via"}
# How a request is delimited is each proxy's choice.
FRAMING_HEADERS = {"connection", "content-length", "transfer-encoding"}
TEXT_CONTENT_TYPE = ("content-type", "text/plain")


def truncated_body():
    yield b"the first half"
    raise ConnectionAbortedError("this page breaks off on purpose")


def respond(method, target, headers, body):
    """Returns the status, the headers and the parts of the body for /app/PAGE/ARGUMENT."""
    page, _, argument = unquote(target.partition("?")[0]).removeprefix("/app/").partition("/")
    if page == "status":
        return int(argument), [("location", "/app/elsewhere"), ("etag", '"1"')], []
    if page == "cookies":
        return (
            200,
            [
                ("set-cookie", "a=1; Path=/"),
                ("set-cookie", "b=2; Expires=Fri, 01 Jan 2100 00:00:00 GMT"),
            ],
            [b"ok"],
        )
    if page == "stream":
        return 200, [TEXT_CONTENT_TYPE], [f"line {number}\n".encode() for number in range(100)]
    if page == "large":
        part_count, part_bytes = 48, 64 * 1024
        return (
            200,
            [TEXT_CONTENT_TYPE, ("content-length", str(part_count * part_bytes))],
            [bytes([number]) * part_bytes for number in range(part_count)],
        )
    if page == "gzip":
        return (
            200,
            [TEXT_CONTENT_TYPE, ("content-encoding", "gzip")],
            [gzip.compress(b"text " * 100, mtime=0)],
        )
    if page == "range":
        return (
            206,
            [TEXT_CONTENT_TYPE, ("content-range", "bytes 2-4/10"), ("content-length", "3")],
            [b"234"],
        )
    if page == "broken":
        # The argument is a length to announce. Without one, the response is a stream.
        return (
            200,
            [TEXT_CONTENT_TYPE, ("content-length", argument)] if argument else [TEXT_CONTENT_TYPE],
            truncated_body(),
        )

    # Any other page describes the request.
    received_headers = {}
    for name, value in headers:
        if name not in BALANCER_HEADERS | FRAMING_HEADERS:
            received_headers.setdefault(name, []).append(value)
    request = {
        "method": method,
        "target": target,
        "headers": received_headers,
        "body": [len(body), hashlib.sha256(body).hexdigest()[:16]],
    }
    return 200, [("content-type", "application/json")], [json.dumps(request).encode()]


def wsgi(environ, start_response):
    headers = [
        (name.removeprefix("HTTP_").lower().replace("_", "-"), value)
        for name, value in environ.items()
        if name.startswith("HTTP_")
    ]
    status, headers, parts = respond(
        environ["REQUEST_METHOD"], environ["RAW_URI"], headers, environ["wsgi.input"].read()
    )
    start_response(f"{status} {HTTPStatus(status).phrase}", headers)
    return parts


async def asgi(scope, receive, send):
    if scope["type"] == "websocket":
        await echo_websocket(scope, receive, send)
    elif scope["type"] == "http":
        await serve_http(scope, receive, send)


async def serve_http(scope, receive, send):
    body, message = b"", {"more_body": True}
    while message.get("more_body"):
        message = await receive()
        body += message.get("body", b"")

    target = b"?".join(filter(None, [scope["raw_path"], scope["query_string"]])).decode("latin-1")
    headers = [(name.decode(), value.decode("latin-1")) for name, value in scope["headers"]]
    status, headers, parts = respond(scope["method"], target, headers, body)

    await send(
        {
            "type": "http.response.start",
            "status": status,
            "headers": [(name.encode(), value.encode()) for name, value in headers],
        }
    )
    for part in parts:
        await send({"type": "http.response.body", "body": part, "more_body": True})
    await send({"type": "http.response.body"})


async def echo_websocket(scope, receive, send):
    # The first message only announces the connection.
    await receive()
    if scope["path"].endswith("/refused"):
        await send({"type": "websocket.close"})
        return

    last_subprotocol = scope["subprotocols"][-1] if scope["subprotocols"] else None
    await send({"type": "websocket.accept", "subprotocol": last_subprotocol})
    await send(
        {
            "type": "websocket.send",
            "text": "welcome, " + dict(scope["headers"])[b"x-forwarded-for"].decode(),
        }
    )

    while (message := await receive())["type"] == "websocket.receive":
        if message.get("text") == "bye":
            await send({"type": "websocket.close", "code": 4001, "reason": "as you wish"})
            return
        await send({**message, "type": "websocket.send"})

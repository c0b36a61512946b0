"""An ASGI app for Hypercorn, with pages and a WebSocket that echoes."""

import asyncio
import json


async def app(scope, receive, send):
    if scope["type"] == "http":
        await serve_page(scope, receive, send)
    elif scope["type"] == "websocket":
        # The first message only announces the connection.
        await receive()
        await send({"type": "websocket.accept"})
        while (message := await receive())["type"] == "websocket.receive":
            await send({**message, "type": "websocket.send"})


async def serve_page(scope, receive, send):
    """Describes the request as JSON. The page `late` hangs, and `broken` ends prematurely."""
    body_size, has_more_body = 0, True
    while has_more_body:
        message = await receive()
        body_size += len(message.get("body", b""))
        has_more_body = message.get("more_body")

    page = scope["path"].rsplit("/", 1)[-1]
    if page == "late":
        await asyncio.sleep(3600)

    headers = {name.decode(): value.decode() for name, value in scope["headers"]}
    body = json.dumps({"version": scope["http_version"], "size": body_size, **headers}).encode()
    response_headers = [] if page == "broken" else [(b"content-length", b"%d" % len(body))]
    await send({"type": "http.response.start", "status": 200, "headers": response_headers})
    await send({"type": "http.response.body", "body": body, "more_body": page == "broken"})

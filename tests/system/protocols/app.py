"""An ASGI app for Hypercorn, with pages and a WebSocket that echoes."""

import asyncio
import json


async def app(scope, receive, send):
    if scope["type"] == "http":
        await page(scope, receive, send)
    elif scope["type"] == "websocket":
        await receive()
        await send({"type": "websocket.accept"})
        while (message := await receive())["type"] == "websocket.receive":
            await send({**message, "type": "websocket.send"})


async def page(scope, receive, send):
    """Describes the request as JSON. The page `late` hangs, and `broken` ends prematurely."""
    size, more = 0, True
    while more:
        message = await receive()
        size, more = size + len(message.get("body", b"")), message.get("more_body")

    name = scope["path"].rsplit("/", 1)[-1]
    if name == "late":
        await asyncio.sleep(3600)

    headers = {name.decode(): value.decode() for name, value in scope["headers"]}
    body = json.dumps({"version": scope["http_version"], "size": size, **headers}).encode()
    length = [] if name == "broken" else [(b"content-length", b"%d" % len(body))]
    await send({"type": "http.response.start", "status": 200, "headers": length})
    await send({"type": "http.response.body", "body": body, "more_body": name == "broken"})

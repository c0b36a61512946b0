"""A WebSocket chat server. Each instance is one room. Usage: python -m chat PORT"""

import asyncio
import logging
import sys

from websockets.asyncio.server import broadcast, serve


async def relay_messages(client):
    # The first message tells the client its room, which is named after the port.
    await client.send(sys.argv[1])
    async for line in client:
        broadcast(client.server.connections, line)


async def main():
    async with serve(relay_messages, "127.0.0.1", int(sys.argv[1])) as server:
        await server.serve_forever()


# The websockets library would log each of the balancer's health checks as a failed handshake.
logging.disable()
asyncio.run(main())

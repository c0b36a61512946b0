"""A chat in which each instance is a room. Usage: python -m chat PORT"""

import asyncio
import logging
import sys

from websockets.asyncio.server import broadcast, serve


async def talk(guest):
    # The first message tells the guest its room, which is named after the port.
    await guest.send(sys.argv[1])
    async for line in guest:
        broadcast(guest.server.connections, line)


async def main():
    async with serve(talk, "127.0.0.1", int(sys.argv[1])) as server:
        await server.serve_forever()


# To this library, every health check is a failed handshake.
logging.disable()
asyncio.run(main())

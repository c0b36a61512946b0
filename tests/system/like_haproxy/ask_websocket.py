"""Runs WebSocket sessions, and prints their outcomes as JSON. Usage: ask_websocket.py PORT"""

import json
import sys

from websockets.exceptions import ConnectionClosed, InvalidStatus
from websockets.sync.client import connect

TIMEOUT_SECONDS = 60


def outcome(action, path="chat", **options):
    """Connects, and returns the server's first message and `action(socket)`, or else the error."""
    try:
        with connect(
            f"ws://127.0.0.1:{sys.argv[1]}/app/{path}",
            proxy=None,
            open_timeout=TIMEOUT_SECONDS,
            max_size=None,
            **options,
        ) as socket:
            return [socket.recv(TIMEOUT_SECONDS), action(socket)]
    except InvalidStatus as error:
        return error.response.status_code
    except ConnectionClosed as error:
        return str(error)


def echoes(*messages):
    """Returns an action that sends each message, and reports whether it came back unchanged."""

    def action(socket):
        echoed = []
        for message in messages:
            socket.send(message)
            echoed.append(socket.recv(TIMEOUT_SECONDS) == message)
        return echoed

    return action


OUTCOMES = {
    "text": outcome(echoes("größer", "")),
    "a large message": outcome(echoes(bytes(range(256)) * 12_000), compression=None),
    "compression": outcome(lambda socket: socket.response.headers.get("sec-websocket-extensions")),
    "a subprotocol": outcome(lambda socket: socket.subprotocol, subprotocols=["one", "two"]),
    "a ping": outcome(lambda socket: socket.ping().wait(TIMEOUT_SECONDS)),
    "the server closes": outcome(echoes("bye")),
    "the server refuses": outcome(echoes(), path="refused"),
}
print(json.dumps(OUTCOMES))

"""Runs WebSocket sessions, and prints their outcomes as JSON. Usage: ask_websocket.py PORT"""

import json
import sys

from websockets.exceptions import ConnectionClosed, InvalidStatus
from websockets.sync.client import connect

TIMEOUT_SECONDS = 60


def run_session(action, path="chat", **options):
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


def echo_action(*messages):
    """Returns an action that sends each message, and reports whether it came back unchanged."""

    def action(socket):
        echoed = []
        for message in messages:
            socket.send(message)
            echoed.append(socket.recv(TIMEOUT_SECONDS) == message)
        return echoed

    return action


OUTCOMES = {
    "text": run_session(echo_action("größer", "")),
    "a large message": run_session(echo_action(bytes(range(256)) * 12_000), compression=None),
    "compression": run_session(
        lambda socket: socket.response.headers.get("sec-websocket-extensions")
    ),
    "a subprotocol": run_session(lambda socket: socket.subprotocol, subprotocols=["one", "two"]),
    "a ping": run_session(lambda socket: socket.ping().wait(TIMEOUT_SECONDS)),
    "the server closes": run_session(echo_action("bye")),
    "the server refuses": run_session(echo_action(), path="refused"),
}
print(json.dumps(OUTCOMES))

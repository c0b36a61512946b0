"""Sends requests of many kinds to the services of `deployed`. Usage: python -m mixed_load PORT…

No client repeats a request. One that cannot connect to a balancer uses the next. After SIGUSR1, the
program prints how many requests it has sent, and which were lost, repeated or misrouted, as JSON.
"""

import collections
import http.client
import itertools
import json
import select
import signal
import sys
import threading
from pathlib import Path

import grpc
from websockets.exceptions import WebSocketException
from websockets.sync.client import connect

PORTS = [int(port) for port in sys.argv[1:]]
TIMEOUT_SECONDS = 60
PAUSE_SECONDS = 0.02
REQUEST_ERRORS = (OSError, http.client.HTTPException, WebSocketException, grpc.RpcError)

stop = threading.Event()
sent = collections.Counter()
faults = {"lost": [], "repeated": [], "misrouted": []}


def connect_to_any(first, open_connection):
    """Returns `open_connection(port)` for the first balancer that accepts the connection."""
    for port in PORTS[first:] + PORTS[:first]:
        try:
            return open_connection(port)
        except ConnectionRefusedError:
            continue
    raise ConnectionRefusedError("no balancer accepts connections")


def open_http(port):
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_SECONDS)
    connection.connect()
    return connection


def is_open(connection):
    """Like urllib3, looks whether the other side has closed an idle connection."""
    return connection.sock and not select.select([connection.sock], [], [], 0)[0]


def http_sender(first, path, is_kept):
    connection = None

    def send(request_id):
        nonlocal connection
        if not (is_kept and connection and is_open(connection)):
            connection = connect_to_any(first, open_http)
        connection.request("POST", path, request_id)
        response = connection.getresponse()
        body = response.read()
        if response.status != 200:
            raise http.client.HTTPException(response.status, body)
        return body

    return send


def websocket_sender(first):
    def open_socket(port):
        return connect(f"ws://127.0.0.1:{port}/chat", proxy=None, open_timeout=TIMEOUT_SECONDS)

    def send(request_id):
        with connect_to_any(first, open_socket) as socket:
            socket.send(request_id)
            return socket.recv(TIMEOUT_SECONDS)

    return send


def grpc_senders():
    addresses = ",".join(f"127.0.0.1:{port}" for port in PORTS)
    options = [("grpc.lb_policy_name", "round_robin"), ("grpc.enable_http_proxy", 0)]
    channel = grpc.insecure_channel(f"ipv4:{addresses}", options)
    call = channel.unary_unary("/test.Rpc/Call")
    stream = channel.unary_stream("/test.Rpc/Stream")
    return (
        lambda request_id: call(request_id, timeout=TIMEOUT_SECONDS),
        lambda request_id: list(stream(request_id, timeout=TIMEOUT_SECONDS))[-1],
    )


def run_client(name, service, send):
    for number in itertools.count():
        request_id = f"{name}/{number}"
        try:
            response = send(request_id.encode()).decode()
        except REQUEST_ERRORS as error:
            faults["lost"].append(f"{request_id}: {error!r}")
        else:
            if response != f"{service} {request_id}":
                faults["misrouted"].append(f"{request_id}: {response}")
        sent[name] += 1
        if stop.wait(PAUSE_SECONDS):
            return


call, stream = grpc_senders()
clients = [("grpc-call", "rpc", call), ("grpc-stream", "rpc", stream)]
for first in range(len(PORTS)):
    clients += [
        (f"kept-{first}", "site", http_sender(first, "/site", is_kept=True)),
        (f"new-{first}", "site", http_sender(first, "/site", is_kept=False)),
        (f"slow-{first}", "chat", http_sender(first, "/chat/slow", is_kept=True)),
        (f"websocket-{first}", "chat", websocket_sender(first)),
    ]

# gRPC's threads do not block the signal, so it needs a handler. The main thread never waits for
# `stop`, whose lock it could otherwise hold while the handler runs.
signal.signal(signal.SIGUSR1, lambda *_: stop.set())
threading.excepthook = lambda crash: faults["lost"].append(repr(crash.exc_value))
threads = [threading.Thread(target=run_client, args=client) for client in clients]
for thread in threads:
    thread.start()
print("running")
for thread in threads:
    # Only the main thread runs signal handlers, and another thread may receive the signal.
    while thread.is_alive():
        thread.join(PAUSE_SECONDS)

executions = collections.Counter(Path("executed.txt").read_text().split())
faults["repeated"] = [request_id for request_id, count in executions.items() if count > 1]
print(json.dumps({"sent": sent, "faults": faults}))

"""Uses the services through the balancer.

Usage: clients.py WEB-ADDRESS CLIENT-ADDRESS STATS-ADDRESS
"""

import collections
import contextlib
import http.client
import json
import sys
import time

import grpc
from websockets.exceptions import InvalidStatus
from websockets.sync.client import connect

WEB_ADDRESS, CLIENT_ADDRESS, STATS_ADDRESS = sys.argv[1:]
TIMEOUT_SECONDS = 60
channel = grpc.insecure_channel(
    WEB_ADDRESS, [("grpc.enable_http_proxy", 0), ("grpc.enable_retries", 0)]
)

Response = collections.namedtuple("Response", ["status", "body"])


def http_request(path, method="GET", body=None, headers=None, address=WEB_ADDRESS):
    with contextlib.closing(
        http.client.HTTPConnection(address, timeout=TIMEOUT_SECONDS)
    ) as connection:
        connection.request(method, path, body, headers or {})
        response = connection.getresponse()
        return Response(response.status, response.read())


def open_websocket(url):
    return connect(url, proxy=None, open_timeout=TIMEOUT_SECONDS)


def expect_rpc_error(call):
    try:
        call()
    except grpc.RpcError as error:
        return error
    raise AssertionError("the call succeeded")


def sum_metric(name):
    """The sum of all series of one of the balancer's metrics, or None if there are none."""
    lines = http_request("/metrics", address=STATS_ADDRESS).body.decode().splitlines()
    values = [float(line.split()[-1]) for line in lines if f"_{name}{{" in line]
    return sum(values) if values else None


def wait_for_metric(name, value):
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while (found := sum_metric(name)) != value:
        assert time.monotonic() < deadline, (name, found)
        time.sleep(0.05)


def http1_clients_reach_an_http2_service():
    status, body = http_request(
        "/app/page",
        headers={
            "Host": "shop.test",
            "X-Forwarded-For": "10.0.0.1",
            "Connection": "x-hop",
            "X-Hop": "1",
        },
    )
    received = json.loads(body)
    observed = (status, received["version"], received["host"], received["x-forwarded-for"])
    assert observed == (200, "2", "shop.test", "127.0.0.1"), received
    assert "x-hop" not in received, received

    # The balancer sends at most 60 KiB of headers to an HTTP/2 service.
    statuses = [
        http_request("/app/page", headers={"X-Long": "a" * size}).status
        for size in (55_000, 65_000)
    ]
    assert statuses == [200, 431]

    assert http_request("/app/page", "HEAD") == (200, b"")
    # The same body with a content length, and in chunks.
    for body in bytes(3_000_000), iter([bytes(1_000_000)] * 3):
        assert json.loads(http_request("/app/page", "POST", body).body)["size"] == 3_000_000


def no_request_is_lost_to_hypercorns_limit_of_1000_per_connection():
    statuses = collections.Counter(http_request("/app/page", "POST").status for _ in range(1010))
    assert statuses == {200: 1010}, statuses


def a_response_that_breaks_off_does_not_look_complete():
    # The client may get either a broken connection or an error status.
    with contextlib.suppress(http.client.HTTPException, ConnectionError):
        status, _ = http_request("/app/broken")
        assert status == 502, status


def the_response_timeout_applies_to_http2_but_not_to_grpc():
    # Both services announce a timeout of 1 s. The gRPC server echoes "wait" after 2 s.
    assert http_request("/slow/late", "POST").status == 504
    echoed = channel.stream_stream("/test.Rpc/Echo")(iter([b"wait"]), timeout=TIMEOUT_SECONDS)
    assert list(echoed) == [b"wait"]


def calls_of_one_connection_are_balanced_and_survive_goaway():
    # The servers replace their connections every second, so that happens during these calls.
    calls_by_server, deadline = collections.Counter(), time.monotonic() + 2.5
    while time.monotonic() < deadline or calls_by_server.total() < 20:
        calls_by_server[channel.unary_unary("/test.Rpc/Who")(b"", timeout=TIMEOUT_SECONDS)] += 1
    # `Who` returns the server's process ID. Each server must get over a third of the calls.
    assert (
        len(calls_by_server) == 2 and min(calls_by_server.values()) > calls_by_server.total() / 3
    ), calls_by_server


def paused_streams_delay_no_others():
    # `Flood` sends without end. These streams stall, because only their first message is read.
    paused = [
        channel.unary_stream("/test.Rpc/Flood")(b"", timeout=TIMEOUT_SECONDS) for _ in range(20)
    ]
    for stream in paused:
        next(stream)

    messages = [bytes([number]) * 200_000 for number in range(10)]
    assert (
        list(channel.stream_stream("/test.Rpc/Echo")(iter(messages), timeout=TIMEOUT_SECONDS))
        == messages
    )

    for stream in paused:
        stream.cancel()
    # Until the balancer has seen the cancellations, the calls count towards this client's share.
    wait_for_metric("backend_in_flight", 0)


def cancelled_calls_that_a_server_still_counts_fail_no_others():
    # A server refuses new streams on a connection with four lingering calls, although HTTP/2
    # allows them. These calls are enough to fill all connections to both servers.
    for _ in range(40):
        stream = channel.unary_stream("/test.Rpc/Linger")(b"", timeout=TIMEOUT_SECONDS)
        next(stream)
        stream.cancel()


def a_deadline_is_reported_as_such():
    calls = [channel.unary_unary("/test.Rpc/Hang").future(b"", timeout=0.3) for _ in range(20)]
    codes = {call.code() for call in calls}
    assert codes == {grpc.StatusCode.DEADLINE_EXCEEDED}, {call.details() for call in calls}


def a_call_to_a_plain_service_is_told_the_cause():
    error = expect_rpc_error(
        lambda: channel.unary_unary("/plain/Who")(b"", timeout=TIMEOUT_SECONDS)
    )
    assert error.code() == grpc.StatusCode.UNIMPLEMENTED, error
    assert "protocol grpc" in error.details(), error


def websockets_count_towards_the_share_of_their_client():
    with contextlib.ExitStack() as stack:
        # The balancer allows 64 requests in flight per route, and half of them per client.
        sockets = [
            stack.enter_context(open_websocket(f"ws://{WEB_ADDRESS}/app/chat")) for _ in range(32)
        ]
        try:
            stack.enter_context(open_websocket(f"ws://{WEB_ADDRESS}/app/chat"))
            raise AssertionError("more than half of the limit")
        except InvalidStatus as error:
            assert error.response.status_code == 503

        for number, chat in enumerate(sockets):
            chat.send(str(number))
            assert chat.recv(TIMEOUT_SECONDS) == str(number)


def the_gateway_of_the_nodes_accepts_websockets():
    with open_websocket(f"ws://{CLIENT_ADDRESS}/v3/watch") as watch:
        watch.send(json.dumps({"create_request": {"key": "YQ=="}}))
        assert json.loads(watch.recv(TIMEOUT_SECONDS))["result"]["created"]


def a_stream_whose_service_dies_ends_with_a_status():
    # The message "die" makes the server exit.
    error = expect_rpc_error(
        lambda: list(
            channel.stream_stream("/test.Rpc/Echo")(iter([b"die"]), timeout=TIMEOUT_SECONDS)
        )
    )
    assert error.code() == grpc.StatusCode.UNAVAILABLE, error
    assert "may have been executed" in error.details(), error


# The balancer's backends are one node and five service instances.
wait_for_metric("backend_up", 6)
for check in [
    http1_clients_reach_an_http2_service,
    no_request_is_lost_to_hypercorns_limit_of_1000_per_connection,
    the_response_timeout_applies_to_http2_but_not_to_grpc,
    calls_of_one_connection_are_balanced_and_survive_goaway,
    paused_streams_delay_no_others,
    cancelled_calls_that_a_server_still_counts_fail_no_others,
    a_deadline_is_reported_as_such,
    a_call_to_a_plain_service_is_told_the_cause,
    websockets_count_towards_the_share_of_their_client,
    the_gateway_of_the_nodes_accepts_websockets,
    a_response_that_breaks_off_does_not_look_complete,
]:
    print(check.__name__, flush=True)
    check()
    wait_for_metric("backend_in_flight", 0)
# The remaining check kills a server, so it runs after this assertion.
assert sum_metric("ejections_total") == 0
a_stream_whose_service_dies_ends_with_a_status()

"""Sends HTTP requests, valid and invalid ones, and prints what came back for each as JSON.

Usage: ask_http.py PORT
"""

import hashlib
import json
import socket
import sys
from http.client import HTTPException, HTTPResponse

import h2.config
import h2.connection
import h2.events
import h2.exceptions

TIMEOUT_SECONDS = 60
HOST = "Host: shop.example:8080"
CHUNKED = "Transfer-Encoding: chunked"
# Two chunks and the final empty one, without the blank line that ends the body.
CHUNKS = b"3\r\none\r\n3;note=1\r\ntwo\r\n0\r\n"
LARGE_BODY = bytes(range(256)) * 12_000
# Headers that differ each time or between connections, and those that only the balancer adds.
IGNORED_HEADERS = {
    "date",
    "connection",
    "keep-alive",
    "content-length",
    "transfer-encoding",
    "x-request-id",
    "via",
}


def connect():
    return socket.create_connection(("127.0.0.1", int(sys.argv[1])), TIMEOUT_SECONDS)


def encode_request(line, *headers, body=b"", version="1.1"):
    return "\r\n".join([f"{line} HTTP/{version}", *headers, "", ""]).encode("latin-1") + body


def encode_with_length(line, body, *headers):
    return encode_request(line, HOST, f"Content-Length: {len(body)}", *headers, body=body)


def describe(status, headers, body):
    """Returns the parts of a response that must not depend on the proxy."""
    headers = [(name.lower(), value) for name, value in headers]
    # Only the application's server sets this header. The proxies' own error pages differ.
    if "server" not in dict(headers):
        return f"the proxy responds with {status}"

    compared_headers = {}
    for name, value in headers:
        if name not in IGNORED_HEADERS:
            compared_headers.setdefault(name, []).append(value)

    is_json = body and ("content-type", "application/json") in headers
    return {
        "status": status,
        "headers": compared_headers,
        "body": json.loads(body) if is_json else [len(body), hashlib.sha256(body).hexdigest()[:16]],
    }


class ResponseReader:
    """Reads one response after the other from a socket.

    http.client would drop what it has read ahead, because each HTTPResponse opens and closes a
    buffered file on the socket. This class acts as both, and keeps one file open.
    """

    def __init__(self, connection):
        self.file = connection.makefile("rb")

    def makefile(self, _mode):
        return self

    def __getattr__(self, name):
        return getattr(self.file, name)

    def close(self):
        pass

    def read_response(self, method="GET"):
        try:
            response = HTTPResponse(self, method=method)
            response.begin()
            return describe(response.status, response.getheaders(), response.read())
        except (HTTPException, ConnectionError):
            return "incomplete"


def send(*requests):
    """Pipelines requests on one connection. Returns a list of responses, or the only one."""
    with connect() as connection:
        connection.sendall(b"".join(requests))
        reader = ResponseReader(connection)
        responses = [reader.read_response(request.split()[0].decode()) for request in requests]
        return responses if len(responses) > 1 else responses[0]


def post_with_expect_continue():
    """Returns the interim status, and the length and hash of the body that the app received."""
    with connect() as connection:
        connection.sendall(
            encode_request("POST /app/echo", HOST, "Content-Length: 4", "Expect: 100-continue")
        )

        reader = ResponseReader(connection)
        interim_status = reader.readline().split()[1].decode()
        # Skip the headers of the interim response.
        while reader.readline().strip():
            pass

        connection.sendall(b"body")
        received_request = reader.read_response()["body"]
        return [interim_status, received_request["body"]]


def content_length_of_head_response():
    with connect() as connection:
        connection.sendall(encode_request("HEAD /app/large", HOST))
        response = HTTPResponse(connection, method="HEAD")
        response.begin()
        return response.getheader("content-length")


def decode_http2_events(client, data):
    """Decodes HTTP/2. A closed socket or a body of the wrong length ends the connection."""
    try:
        return client.receive_data(data) if data else [h2.events.ConnectionTerminated()]
    except h2.exceptions.InvalidBodyLengthError:
        return [h2.events.ConnectionTerminated()]


def send_http2(method, path, *headers, body=b""):
    client = h2.connection.H2Connection(h2.config.H2Configuration(header_encoding="latin-1"))
    client.initiate_connection()
    pseudo_headers = [
        (":method", method),
        (":scheme", "http"),
        (":authority", "shop.example:8080"),
        (":path", path),
    ]
    stream_id = 1
    client.send_headers(stream_id, [*pseudo_headers, *headers], end_stream=not body)
    if body:
        client.send_data(stream_id, body, end_stream=True)

    response_headers, response_body = [], b""
    with connect() as connection:
        while True:
            connection.sendall(client.data_to_send())
            for event in decode_http2_events(client, connection.recv(1 << 16)):
                if isinstance(event, h2.events.ResponseReceived):
                    response_headers = event.headers
                elif isinstance(event, h2.events.DataReceived):
                    response_body += event.data
                    client.acknowledge_received_data(event.flow_controlled_length, stream_id)
                elif isinstance(event, h2.events.StreamEnded):
                    # The first header is :status.
                    (_, status), *other_headers = response_headers
                    return describe(int(status), other_headers, response_body)
                elif isinstance(event, (h2.events.StreamReset, h2.events.ConnectionTerminated)):
                    return "incomplete"


def get(target, *headers):
    return send(encode_request(f"GET {target}", HOST, *headers))


def request_cases():
    for method in "GET", "HEAD", "OPTIONS", "DELETE", "POST", "PROPFIND":
        yield f"{method} without a body", send(encode_request(f"{method} /app/echo", HOST))
    for method in "GET", "POST", "PUT", "PATCH":
        yield f"{method} with a body", send(encode_with_length(f"{method} /app/echo", b"body"))
    yield "an empty body", send(encode_with_length("POST /app/echo", b""))
    yield "a large body", send(encode_with_length("PUT /app/echo", LARGE_BODY))
    yield (
        "a chunked body",
        send(encode_request("POST /app/echo", HOST, CHUNKED, body=CHUNKS + b"\r\n")),
    )
    yield (
        "GET with a chunked body",
        send(encode_request("GET /app/echo", HOST, CHUNKED, body=CHUNKS + b"\r\n")),
    )
    yield "Expect", post_with_expect_continue()
    yield "a query", get("/app/echo?a=1&a=2&b=%2F+%20&c=../..&d[]=|")
    yield "encoded characters in the path", get("/app/echo/a%2Fb/%C3%A4%20;v=1/")
    yield "dots in names", get("/app/echo/.well-known/a..b/...")
    yield "repeated headers", get("/app/echo", "Accept: text/html", "Accept: */*;q=0.1", "X-Empty:")
    yield "a header that is not ASCII", get("/app/echo", "X-Name: gr\xf6\xdfer")
    yield "a long header", get("/app/echo", "Cookie: a=" + "x" * 7000)
    yield "credentials", get("/app/echo", "Authorization: Basic YTpi")
    yield (
        "a forged origin",
        get(
            "/app/echo",
            "X-Forwarded-For: 10.1.1.1",
            "X-Forwarded-Proto: https",
            "Forwarded: for=10.1.1.1",
        ),
    )
    yield "a header named in Connection", get("/app/echo", "Connection: x-hop", "X-Hop: 1")
    yield (
        "an offer of h2c",
        get(
            "/app/echo",
            "Connection: Upgrade, HTTP2-Settings",
            "Upgrade: h2c",
            "HTTP2-Settings: AAMAAABk",
        ),
    )
    yield (
        "pipelining",
        send(
            *(encode_with_length(f"POST /app/echo/{number}", b"x" * number) for number in range(3))
        ),
    )
    yield "HTTP/1.0", send(encode_request("GET /app/echo", HOST, version="1.0"))
    yield "HTTP/1.0 and a stream", send(encode_request("GET /app/stream", HOST, version="1.0"))


def response_cases():
    for status in 201, 204, 301, 304, 401, 404, 429, 503:
        # The second request shows that nothing of the first response was left on either connection.
        yield (
            f"status {status}",
            send(
                encode_request(f"GET /app/status/{status}", HOST),
                encode_request("GET /app/cookies", HOST),
            ),
        )
    for page in "stream", "large", "gzip", "range":
        yield f"the page {page}", get(f"/app/{page}")
    yield "HEAD tells the length", content_length_of_head_response()
    yield "a stream that breaks off", get("/app/broken")
    yield "a body that is shorter than its length", get("/app/broken/100")


def invalid_request_cases():
    yield "no Host", send(encode_request("GET /app/echo"))
    yield "two hosts", get("/app/echo", "Host: other.example")
    yield "two lengths", send(encode_with_length("POST /app/echo", b"body", "Content-Length: 3"))
    yield (
        "a length with a sign",
        send(encode_request("POST /app/echo", HOST, "Content-Length: +4", body=b"body")),
    )
    yield (
        "a length and chunks",
        send(
            encode_request(
                "POST /app/echo", HOST, "Content-Length: 3", CHUNKED, body=CHUNKS + b"\r\n"
            )
        ),
    )
    yield (
        "an unknown transfer coding",
        send(
            encode_request(
                "POST /app/echo", HOST, "Transfer-Encoding: rot13, chunked", body=CHUNKS + b"\r\n"
            )
        ),
    )
    yield (
        "an invalid chunk",
        send(encode_request("POST /app/echo", HOST, CHUNKED, body=b"zz\r\none\r\n0\r\n\r\n")),
    )
    yield "a space before a colon", get("/app/echo", "X-Name : 1")
    yield "a zero byte in a header", get("/app/echo", "X-Name: a\0b")
    yield "a space in the target", get("/app/echo a")


def http2_cases():
    yield "HTTP/2: GET", send_http2("GET", "/app/echo?a=1")
    yield "HTTP/2: POST", send_http2("POST", "/app/echo", body=b"body")
    yield "HTTP/2: cookies", send_http2("GET", "/app/echo", ("cookie", "a=1"), ("cookie", "b=2"))
    for page in "cookies", "stream", "large", "status/204", "broken", "broken/100":
        yield f"HTTP/2: the page {page}", send_http2("GET", f"/app/{page}")


# Each group yields the name and the outcome of its cases.
GROUPS = (request_cases, response_cases, invalid_request_cases, http2_cases)
print(json.dumps({name: outcome for group in GROUPS for name, outcome in group()}))

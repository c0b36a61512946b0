"""An instance of a service: instance.py PORT RELEASE.

The release `crashes` passes its health checks, but closes the connection without a response if the
path ends in `/order`. No release answers a path that ends in `/forever`, so that tests can keep
requests in flight.
"""

import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        release = sys.argv[2]
        if self.path.endswith("/forever"):
            threading.Event().wait()
        if self.path.endswith("/order") and release == "crashes":
            return
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def do_POST(self) -> None:
        self.do_GET()


if __name__ == "__main__":
    ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()

"""A server that does nothing to stop gracefully. Usage: python -m server PORT

It responds with its port. A test controls it through files in the working directory: /slow waits
until `finish` exists, and /ready fails until `ready` exists. /stalled never sends its body.
The variable SERVICE sets the header Quorate-Service.
"""

import os
import signal
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        if self.path == "/slow":
            print("a slow request has begun")
            while not os.path.exists("finish"):
                time.sleep(0.02)

        is_ready = self.path != "/ready" or os.path.exists("ready")
        body = sys.argv[1].encode()
        self.send_response(200 if is_ready else 503)
        self.send_header("Content-Length", str(len(body)))
        if service := os.environ.get("SERVICE"):
            self.send_header("Quorate-Service", service)
        self.end_headers()
        if self.path != "/stalled":
            self.wfile.write(body)

    def log_message(self, *args):
        pass


def print_signal_name(number, _frame):
    # Unlike print(), os.write() is safe in a signal handler.
    os.write(sys.stdout.fileno(), f"got {signal.Signals(number).name}\n".encode())


# SIGINT ends the process at once, instead of raising KeyboardInterrupt.
signal.signal(signal.SIGINT, signal.SIG_DFL)
# `quorate announce` passes these signals on to the server that it runs.
for forwarded_signal in (signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2):
    signal.signal(forwarded_signal, print_signal_name)
ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()

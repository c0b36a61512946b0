"""uses.py CLIENT USE HOST:PORT KEY CUES: one use of etcdctl or of a client in Python. It exits with 0 if the use has survived.

A watch waits for an event of KEY, and a lock for its holder, which is KEY. Reads, writes and renewals make one call for each cue:
when the files CUES.before, CUES.during and CUES.after appear. Nothing is repeated, unless the client does that itself.
The variable ETCDCTL names that program.
"""

import asyncio
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from importlib import import_module

CLIENT, USE, ENDPOINT, KEY, CUES = sys.argv[1:]
HOST, PORT = ENDPOINT.split(":")
TTL_SECONDS = 120
# etcdctl renews after a third of the TTL, and so at least once in a fault of 8 s.
ETCDCTL_TTL_SECONDS = 24
POLL_SECONDS = 0.05

# Each returns something true if it has survived.
Uses = dict[str, Callable[[], object]]


def on_cues(call: Callable[[], object], sleep: Callable[[float], object] = time.sleep) -> bool:
    for cue in ["before", "during", "after"]:
        while not os.path.exists(f"{CUES}.{cue}"):
            sleep(POLL_SECONDS)
        if not call():
            return False
        print(f"served {cue}")
    return True


def lines_of_etcdctl(*arguments: str) -> Iterator[str]:
    # setpriv ends etcdctl together with this process.
    command = ["setpriv", "--pdeathsig=KILL", os.environ["ETCDCTL"], f"--endpoints={ENDPOINT}", "--command-timeout=60s", *arguments]
    child = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    yield from child.stdout or []
    if child.wait():
        sys.exit(child.returncode)


def etcdctl() -> Uses:
    def lease() -> bool:
        granted = next(lines_of_etcdctl("lease", "grant", str(ETCDCTL_TTL_SECONDS))).split()[1]
        for line in lines_of_etcdctl("lease", "keep-alive", granted):
            if "keepalived" not in line:
                sys.exit(line.strip())
            if os.path.exists(f"{CUES}.after"):
                return True
            print("served")
        return False

    return {
        "watch": lambda: "DELETE\n" in lines_of_etcdctl("watch", KEY),
        "lock": lambda: next(lines_of_etcdctl("lock", f"--ttl={TTL_SECONDS}", os.path.dirname(KEY))).startswith(os.path.dirname(KEY)),
        "lease": lease,
        "read": lambda: on_cues(lambda: f"{KEY}\n" in list(lines_of_etcdctl("get", KEY))),
        "write": lambda: on_cues(lambda: "OK\n" in list(lines_of_etcdctl("put", KEY, "new"))),
    }


def python_etcd3() -> Uses:
    # Its generated code is too old for the native implementation.
    os.environ["PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION"] = "python"
    client = import_module("etcd3").client(HOST, int(PORT))
    return {
        "watch": lambda: next(client.watch(KEY)[0]),
        "lock": lambda: client.lock(KEY.removeprefix("/locks/"), TTL_SECONDS).acquire(timeout=None),
        "lease": lambda: on_cues(partial(lambda lease: lease.refresh()[0].TTL > 0, client.lease(TTL_SECONDS))),
        "read": lambda: on_cues(lambda: client.get(KEY)[0]),
        "write": lambda: on_cues(lambda: client.put(KEY, "new")),
    }


def aetcd() -> Uses:
    loop = asyncio.new_event_loop()
    asyncio.set_event_loop(loop)
    run, key = loop.run_until_complete, KEY.encode()
    client = import_module("aetcd").Client(HOST, int(PORT))
    cued = partial(on_cues, sleep=lambda seconds: run(asyncio.sleep(seconds)))
    return {
        "watch": lambda: run(anext(aiter(run(client.watch(key))))),
        "lock": lambda: run(client.lock(key, TTL_SECONDS).acquire(timeout=None)),
        "lease": lambda: cued(partial(lambda lease: run(lease.refresh()).TTL > 0, run(client.lease(TTL_SECONDS)))),
        "read": lambda: cued(lambda: run(client.get(key))),
        "write": lambda: cued(lambda: run(client.put(key, b"new"))),
    }


def etcd3gw() -> Uses:
    client = import_module("etcd3gw").client(HOST, int(PORT), api_path="/v3/")
    return {
        "watch": lambda: next(client.watch(KEY)[0]),
        "lease": lambda: on_cues(partial(lambda lease: lease.refresh() > 0, client.lease(TTL_SECONDS))),
        "read": lambda: on_cues(lambda: client.get(KEY)),
        "write": lambda: on_cues(lambda: client.put(KEY, "new")),
    }


CLIENTS = {"etcdctl": etcdctl, "python-etcd3": python_etcd3, "aetcd": aetcd, "etcd3gw": etcd3gw}
try:
    problem = "" if CLIENTS[CLIENT]()[USE]() else "wrong response"
except Exception as error:  # noqa: BLE001 - Every error ends the use, and the last line of the log has to name it.
    problem = " ".join(f"{type(error).__name__}: {error}".split())
print(problem or "survived")
# A regular exit would wait for the threads of open watches.
os._exit(1 if problem else 0)

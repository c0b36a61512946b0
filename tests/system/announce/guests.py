"""Guests of the chat. Usage: python -m guests URL

After each SIGUSR1, they all say something and wait until they have heard everybody in their room.
"""

import itertools
import signal
import sys
import time

from websockets.exceptions import ConnectionClosed, InvalidStatus
from websockets.protocol import State
from websockets.sync.client import connect

TIMEOUT_SECONDS = 60
GUESTS_PER_ROOM = 2
GUEST_COUNT = 3 * GUESTS_PER_ROOM


def enter():
    """A guest, which is a connection, and its room, which is the instance that it has reached."""
    guest = connect(sys.argv[1], proxy=None, open_timeout=TIMEOUT_SECONDS, ping_interval=None)
    return guest, guest.recv(TIMEOUT_SECONDS)


def fill_three_rooms():
    """Two guests for each room, once the balancer knows all of them."""
    guests = []
    while len(guests) < GUEST_COUNT:
        try:
            guest, room = enter()
        except InvalidStatus:
            # The balancer has no healthy instance of the chat yet.
            time.sleep(0.05)
            continue
        if sum(other == room for _, other in guests) < GUESTS_PER_ROOM:
            guests.append((guest, room))
        else:
            guest.close()
            time.sleep(0.05)
    return guests


def is_connected(guest):
    try:
        return guest.ping(ack_on_close=True).wait(TIMEOUT_SECONDS) and guest.state is State.OPEN
    except ConnectionClosed:
        return False


# A blocked signal stays pending until `sigwait` takes it, instead of ending the process.
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
guests = fill_three_rooms()
print("all are here")
for number in itertools.count(1):
    signal.sigwait([signal.SIGUSR1])
    guests = [(guest, room) for guest, room in guests if is_connected(guest)]
    moved = GUEST_COUNT - len(guests)
    guests += [enter() for _ in range(moved)]

    for at, (guest, _) in enumerate(guests):
        guest.send(f"line {number} of {at}")
    for guest, room in guests:
        said = {f"line {number} of {at}" for at, (_, other) in enumerate(guests) if other == room}
        assert {guest.recv(TIMEOUT_SECONDS) for _ in said} == said
    print(f"round {number}: {moved} had to reconnect")

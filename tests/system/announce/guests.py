"""WebSocket clients (guests) of a chat with three instances (rooms). Usage: python -m guests URL

After each SIGUSR1, every guest sends a line and waits for the lines of all guests in its room.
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


def connect_guest():
    """Connects through the balancer. Returns the connection and the name of its room."""
    guest = connect(sys.argv[1], proxy=None, open_timeout=TIMEOUT_SECONDS, ping_interval=None)
    return guest, guest.recv(TIMEOUT_SECONDS)


def fill_three_rooms():
    """Connects until each room has two guests. Returns (guest, room) pairs."""
    guests = []
    while len(guests) < GUEST_COUNT:
        try:
            guest, room = connect_guest()
        except InvalidStatus:
            # The balancer has no healthy instance of the chat yet.
            time.sleep(0.05)
            continue
        guests_in_room = sum(other_room == room for _, other_room in guests)
        if guests_in_room < GUESTS_PER_ROOM:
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
for round_number in itertools.count(1):
    signal.sigwait([signal.SIGUSR1])
    guests = [(guest, room) for guest, room in guests if is_connected(guest)]
    reconnect_count = GUEST_COUNT - len(guests)
    guests += [connect_guest() for _ in range(reconnect_count)]

    for index, (guest, _) in enumerate(guests):
        guest.send(f"line {round_number} of {index}")
    for guest, room in guests:
        expected_lines = {
            f"line {round_number} of {index}"
            for index, (_, other_room) in enumerate(guests)
            if other_room == room
        }
        assert {guest.recv(TIMEOUT_SECONDS) for _ in expected_lines} == expected_lines
    print(f"round {round_number}: {reconnect_count} had to reconnect")

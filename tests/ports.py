"""Reserves the ports at which the commands of a test will listen."""

import atexit
import collections
import random
import socket

#: Systems give ports from 32768 on to sockets that ask for any. One of those could be taken in the
#: seconds before a command listens at it. These also lie below the default port, 29500.
PORTS = range(20000, 29000)
#: A process holds only its newest reservations, since each one is an open file.
HELD = 32

_reservations = collections.deque()


def reserve_port():
    """Return a free TCP port that no other test gets meanwhile, in this process or another.

    The reservation is a UDP socket with the same number, which leaves the TCP port free.
    """
    # Tests seed the module's own generator, so all processes would draw the same ports from it.
    for port in random.SystemRandom().sample(PORTS, min(len(PORTS), 100)):
        reservation = socket.socket(type=socket.SOCK_DGRAM)
        try:
            reservation.bind(("127.0.0.1", port))
            socket.create_server(("127.0.0.1", port)).close()
        except OSError:
            reservation.close()
            continue
        _reservations.append(reservation)
        _release(keep=HELD)
        return port
    raise OSError(f"no free port was found from {PORTS[0]} to {PORTS[-1]}")


@atexit.register
def _release(keep=0):
    while len(_reservations) > keep:
        _reservations.popleft().close()

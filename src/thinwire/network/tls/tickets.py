"""The handshake before TLS, by which a listener learns what a caller wants and that it has a key.

1. The caller sends a greeting.
2. The listener says whether it is a relay, and sends a random challenge.
3. The caller sends its ticket, with an HMAC of the challenge and the whole ticket.
4. The listener answers with one byte.

A ticket travels in the clear, but fits only one challenge, so it can't be replayed or altered.
"""

from __future__ import annotations

import enum
import hmac
import ipaddress
import secrets
import struct
from typing import NamedTuple

from thinwire.network.tls.sockets import Address, Socket, exactly

#: Every version of the protocol begins with 42 bytes, so that it refuses another one at once.
GREETING = b"thinwire2".ljust(42, b"\0")
NAME_BYTES = 16
#: A caller with this name in its ticket wants no link, but is a staying machine that asks for work.
PAIRING = b"pairing".ljust(NAME_BYTES, b"\0")
_TICKET = struct.Struct("<B16s16s")
PLACE = struct.Struct("<16sH")  # an IP address as IPv6, and a port


class Way(enum.IntEnum):
    """Whom a caller wants to reach."""

    DIRECT = 0  # the listener itself
    CALLING = 1  # another caller, who answers; these two meet at the listener
    ANSWERING = 2
    HUB = 3  # at a relay: the hub of a run, which is then asked to answer
    REGISTER = 4  # at a relay: nobody, since the caller is the hub of a run
    TRIAL = 5  # the same, but it only asks whether it could register


class Reply(bytes, enum.Enum):
    """The bytes with which a listener answers."""

    YES = b"\x01"
    NO = b"\x02"
    SERVER = b"\x03"  # before a challenge
    RELAY = b"\x04"  # the same at a relay
    NO_RUN = b"\x05"
    ENDED = b"\x06"
    FULL = b"\x07"
    TAKEN = b"\x08"


class Ticket(NamedTuple):
    """A caller's wish.

    Attributes:
        way: A member of ``Way``.
        name: The name of the link.
        wanted: The name of the listener that is meant, or at a relay that of the run.
    """

    way: int
    name: bytes
    wanted: bytes

    def sign(self, secret: bytes, challenge: bytes) -> bytes:
        """Return the ticket's bytes, with the proof that the caller has ``secret``."""
        packed = _TICKET.pack(*self)
        return packed + derive(secret, challenge + packed)


class Claim(NamedTuple):
    """A ticket as it was received, with the ``challenge`` that it answers."""

    ticket: Ticket
    challenge: bytes
    received: bytes

    def is_proven(self, secret: bytes) -> bool:
        """Return whether the caller has ``secret``."""
        return hmac.compare_digest(self.received, self.ticket.sign(secret, self.challenge))


def derive(secret: bytes, purpose: bytes) -> bytes:
    """Return 16 bytes that only a holder of ``secret`` can compute."""
    return hmac.digest(secret, purpose, "sha256")[:NAME_BYTES]


def mask_secret(secret: bytes, token: bytes, run: bytes) -> bytes:
    """Encrypt or decrypt the secret of a run, which only its relay may learn."""
    return bytes(a ^ b for a, b in zip(secret, derive(token, b"mask" + run), strict=True))


async def challenge(caller: Socket, kind: Reply) -> Claim | None:
    """Take a caller through the first three steps; returns None for one of another protocol."""
    if await exactly(caller, len(GREETING)) != GREETING:
        return None
    caller.send(kind + (nonce := secrets.token_bytes(NAME_BYTES)))
    received = await exactly(caller, _TICKET.size + NAME_BYTES)
    return Claim(Ticket(*_TICKET.unpack_from(received)), nonce, received)


def packed_place(address: Address) -> bytes:
    """Return the bytes by which a relay tells a caller the outer address of the other one."""
    host = address[0].partition("%")[0]
    return PLACE.pack(
        ipaddress.IPv6Address(host if ":" in host else f"::ffff:{host}").packed, address[1]
    )


def place_in(data: bytes) -> Address:
    """Return the address that ``packed_place`` has packed."""
    packed, port = PLACE.unpack(data)
    host = ipaddress.IPv6Address(packed)
    return str(host.ipv4_mapped or host), port

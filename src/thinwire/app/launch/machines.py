"""The machines on which a command is to run, and how they meet."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from pathlib import Path

from thinwire.app.config.address import MeetingPoint, parse, parse_listen
from thinwire.app.config.config import ConfigError
from thinwire.app.launch.agent import kept_meeting, keys
from thinwire.app.launch.peers import Peers, find_peers
from thinwire.app.runs.run_info import RunInfo
from thinwire.network.tls.key import TOKEN_VARIABLE, read_env_token


@dataclasses.dataclass(frozen=True)
class Machines:
    """The options of a command that are about its machines. None stands for one that is not given.

    Attributes:
        nodes: The number of machines to begin with, or 0 if that is not known yet.
        is_joined: Whether the others come by ``thinwire join``. None leaves that to the number of
            machines, and to the stored run.
        arrange: The value of ``--arrange``.
        address: The name and port at which the others reach this machine; "" withdraws a run's.
        listen: The port to listen at, if it differs from that of ``address``.
        via: The relay at which the others find this machine, and ``token`` its token.
        send: The value of ``--send``.
        paired: The value of ``--with``, which names paired machines.
        peers: The processes in which this command has been started.
    """

    nodes: int = 0
    is_joined: bool | None = False
    arrange: str | None = None
    address: str | None = None
    listen: str | None = None
    via: str | None = None
    token: str = dataclasses.field(default="", repr=False)
    send: str | None = None
    paired: str | None = None
    peers: Peers = dataclasses.field(default_factory=find_peers)

    @property
    def sent(self) -> list[str]:
        """Which of ``data``, ``model`` and ``code`` other machines may fetch.

        Any other word is a path that ``code`` would leave out, and is asked for.
        """
        return (self.send or "").replace(",", " ").split()

    @property
    def connection_options(self) -> dict[str, str]:
        """The options that say how the machines meet, as far as they have a value."""
        options = {
            "address": self.address,
            "listen": self.listen,
            "via": self.via,
            "send": ",".join(self.sent),
        }
        return {name: value for name, value in options.items() if value}

    def restore(self, folder: Path) -> Machines:
        """Return these options, completed by those that the run in ``folder`` has stored.

        An option that is given replaces the stored one, and those that contradict it.

        Raises:
            ConfigError: The stored options are damaged, or name a host that the user has not.
        """
        stored = dict(RunInfo.read(folder).meeting or {})
        kept_meeting.remove_secrets(folder)
        if self.via is not None:
            stored.pop("address", None)
            stored.pop("listen", None)
        if self.address is not None or self.listen is not None:
            stored.pop("via", None)
        for name in ("address", "via"):
            if name in stored and getattr(self, name) is None:
                kept_meeting.check_address(folder, name, stored[name])
        if "address" in stored:
            stored |= self._override_stored_port(stored)
        return dataclasses.replace(
            self,
            address=stored.get("address") if self.address is None else self.address,
            listen=stored.get("listen") if self.listen is None else self.listen,
            via=stored.get("via") if self.via is None else self.via,
            send=stored.get("send") if self.send is None else self.send,
        )

    def _override_stored_port(self, stored: Mapping[str, str]) -> dict[str, str]:
        """Return the stored ``address`` or ``listen`` with the port that is given in the other one.

        Otherwise the machines would dial a port at which nothing listens any more.
        """
        point = parse(stored["address"], may_be_here=True)
        _, port = parse_listen(stored.get("listen", str(point.port)))
        if port != point.port:  # One port is forwarded to the other, so each may change by itself.
            return {}
        if self.listen:
            return {"address": MeetingPoint(point.host, parse_listen(self.listen)[1]).typed}
        if self.address and ":" in self.address and "listen" in stored:
            port = parse(self.address, may_be_here=True).port
            interface = stored["listen"].rpartition(":")[0]
            return {"listen": f"{interface}:{port}".removeprefix(":")}
        return {}

    def invite(self, nodes: int, folder: Path | None) -> Machines:
        """Return the options of a command that begins with so many joined machines.

        The stored run in ``folder`` may know the relay's token. Raises ConfigError.
        """
        token = read_env_token()
        if self.via is not None:
            if self.address or self.listen is not None:
                raise ConfigError(
                    "with --via, the others dial the relay; leave --address and --listen out"
                )
            if not self.via.strip():
                raise ConfigError("--via needs the relay's HOST:PORT")
            token = token or keys.load_relay_token(folder, self.via)
            if not token:
                raise ConfigError(
                    f"--via needs the relay's token; type {TOKEN_VARIABLE}=… before the command"
                )
        return dataclasses.replace(self, nodes=nodes, is_joined=True, token=token)


def parse_nodes(text: str) -> int:
    """Return the value of ``--nodes``. Raises ConfigError."""
    if not (text.isascii() and text.isdecimal() and 0 < int(text[:9]) <= 1024):
        raise ConfigError(f"--nodes {text} is no number of machines from 1 to 1024")
    return int(text)

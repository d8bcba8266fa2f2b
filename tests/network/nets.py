"""Home and cloud networks, made of network namespaces. This needs root, iproute2 and nftables.

All sites are connected to one router, "the internet", which has no route to anything else. Site n
has the outer address 198.18.n.2 (RFC 2544) or 2001:db8:n::2. Hosts use cubic unless they ask for
another congestion control, as most Linux systems do.
"""

import contextlib
import itertools
import os
import re
import shutil
import signal
import subprocess
import time
from functools import partial

import pytest

from tests import forks
from tests.app.launch.hosts import be_on
from thinwire.app.tools.bench.pipeline import shaped

_NETS = itertools.count()
_NAT = """table ip nat {{
    chain forwarded {{ type nat hook prerouting priority -100; }}
    chain leaving {{ type nat hook postrouting priority 100; oifname wan masquerade {ports}; }}
    chain own {{ type filter hook input priority 0; iifname wan drop; }}
    chain passing {{
        type filter hook forward priority 0
        ct state invalid drop; iifname wan ct state new ct status ! dnat drop
    }}
}}"""
_FAULTS = "table inet faults { chain passing { type filter hook forward priority 0; }; }"


def inside(space, *lines, stdin=None):
    """Run commands in a namespace, and return the output of the last one."""
    for line in lines:
        words = ["ip", "netns", "exec", space, *line.split()]
        done = subprocess.run(words, input=stdin, text=True, capture_output=True, check=False)
        assert not done.returncode, f"{line}: {done.stderr}"
    return done.stdout


class Site:
    """A host in the namespace ``space``, whose outer address is in the namespace ``edge``."""

    def __init__(self, net, name, space, edge, number, outer):
        self.net, self.name, self.space, self.edge = net, name, space, edge
        self.number, self.outer, self.inner = number, outer, outer
        self.folder, self.started = net.folder / name, []
        self.folder.mkdir(parents=True)
        self.knows()

    def knows(self, *lines):
        """Write the host's /etc/hosts."""
        names = "\n".join(["127.0.0.1 localhost", f"127.0.1.1 {self.name}", *lines, ""])
        self.folder.with_suffix(".hosts").write_text(names)

    def run(self, function, **environment):
        """Start a process on this host."""
        there = partial(be_on, self.space, self.name, self.folder.with_suffix(".hosts"), function)
        more = forks.with_own_cache(self.folder) | environment
        self.started.append(self.net.enter_context(forks.Fork(there, self.folder, more)))
        return self.started[-1]

    def typed(self, *words, **environment):
        """Run the thinwire command on this host."""
        return self.run(partial(forks.command, words), **environment)

    @property
    def shown(self):
        return "".join(one.err.read_text() + one.out.read_text() for one in self.started)

    def shows(self, pattern, seconds=40):
        """Wait until a process has printed this, and return the match."""
        self.net.until(lambda: re.search(pattern, self.shown), seconds)
        return re.search(pattern, self.shown)

    def joins(self, starter, *words):
        """Type the line that ``starter`` has shown."""
        return self.typed(*starter.shows(r"thinwire (join .*)\n")[1].split(), *words)

    def forward(self, outer, inner):
        rule = f"iifname wan tcp dport {outer} dnat to {self.inner}:{inner}"
        inside(self.edge, f"nft add rule ip nat forwarded {rule}")

    def shape(self, up, down):
        """Limit the line, to rates such as 10mbit."""
        shaper = "tc qdisc replace dev {} root tbf rate {} burst 16kb latency 50ms"
        inside(self.edge, shaper.format("wan", up))
        inside(self.net.core, shaper.format(f"line{self.number}", down))

    def drop(self, condition=""):
        """Drop the packets from and to this site that meet a condition of nftables."""
        for way in ("iifname", "oifname"):
            rule = f"{way} port{self.number} {condition} drop"
            inside(self.net.core, f"nft add rule inet faults passing {rule}")

    def lose(self, percent):
        self.drop(f"numgen random mod 10000 lt {round(100 * percent)}")

    def renumber(self):
        """Give the router another outer address, as some providers do every night."""
        # The router would go on translating packets for its old address, if they still came.
        inside(self.net.core, f"ip route add blackhole {self.outer}")
        network, _, last = self.outer.rpartition(".")
        self.outer, gateway = f"{network}.{int(last) + 1}", f"{network}.1"
        inside(self.edge, "ip -4 addr flush dev wan", f"ip addr add {self.outer}/24 dev wan")
        inside(self.edge, f"ip route replace default via {gateway}")

    @contextlib.contextmanager
    def refusing(self):
        """Answer all packets to this site with resets, as a router may while it restarts."""
        rule = f"oifname port{self.number} meta l4proto tcp reject with tcp reset"
        inside(self.net.core, f"nft add rule inet faults passing {rule}")
        yield
        inside(self.net.core, "nft flush chain inet faults passing")

    @contextlib.contextmanager
    def asleep(self):
        self.drop()
        os.killpg(self.started[-1].pid, signal.SIGSTOP)
        yield
        inside(self.net.core, "nft flush chain inet faults passing")
        os.killpg(self.started[-1].pid, signal.SIGCONT)


class Net(contextlib.ExitStack):
    """The sites of a test, each with a working folder below ``folder``."""

    def __init__(self, folder):
        super().__init__()
        if why := shaped.why_not() or (not shutil.which("nft") and "nftables is not installed"):
            pytest.skip(why)
        self.folder, self.sites = folder, []
        self._prefix = f"tw{os.getpid()}-{next(_NETS)}"
        self.core = self._space("internet", routes=True)
        inside(self.core, "nft -f -", stdin=_FAULTS)

    def public(self, name, ipv6=False):
        """Add a host with a public address; with ``ipv6`` it has no other."""
        space = self._space(name)
        return self._site(name, space, space, ipv6)

    def home(self, name, symmetric=False, delay_ms=0):
        """Add a host at 192.168.1.2, behind a router that drops what nobody has asked for.

        A ``symmetric`` router takes a random port for each connection. A delay applies each way,
        and needs the packages vde-switch and vde-wirefilter.
        """
        space, edge = self._space(name), self._space(f"{name}-router", routes=True)
        site = self._site(name, space, edge, delay_ms=delay_ms)
        site.inner = "192.168.1.2"
        self._cable(edge, "lan", space, "eth0")
        inside(edge, "ip addr add 192.168.1.1/24 dev lan")
        inside(edge, "nft -f -", stdin=_NAT.format(ports="fully-random" * symmetric))
        inside(space, f"ip addr add {site.inner}/24 dev eth0")
        inside(space, "ip route add default via 192.168.1.1 congctl cubic")
        return site

    def until(self, holds, seconds=40):
        end = time.monotonic() + seconds
        while not holds():
            assert time.monotonic() < end, self.shown
            time.sleep(0.05)

    def completes(self, *processes, seconds=80):
        self.until(lambda: all(one.poll() is not None for one in processes), seconds)
        assert not any(one.poll() for one in processes), self.shown
        assert "Traceback" not in self.shown, self.shown

    @property
    def shown(self):
        return "".join(f"\n-- {site.name}\n{site.shown}" for site in self.sites)

    def _space(self, name, routes=False):
        subprocess.run(["ip", "netns", "add", space := f"{self._prefix}-{name}"], check=True)
        self.callback(subprocess.run, ["ip", "netns", "delete", space], check=False)
        inside(space, "ip link set lo up")
        settings = {"ipv6/conf/default/accept_dad": 0}
        settings |= {"ipv4/ip_forward": 1, "ipv6/conf/all/forwarding": 1} if routes else {}
        for setting, value in settings.items():
            inside(space, f"tee /proc/sys/net/{setting}", stdin=str(value))
        return space

    def _cable(self, one, end, other, other_end):
        inside(one, f"ip link add {end} type veth peer name {other_end} netns {other}")
        for space, device in ((one, end), (other, other_end)):  # with packets of a real size
            inside(space, f"ip link set {device} gso_max_segs 1 up")

    def _site(self, name, space, edge, ipv6=False, delay_ms=0):
        n = len(self.sites) + 1
        self._cable(self.core, f"line{n}", edge, "wan")
        inside(self.core, f"ip link add port{n} up type bridge")
        if delay_ms:
            self._delay(n, delay_ms)
        else:
            inside(self.core, f"ip link set line{n} master port{n}")
        base, bits = (f"2001:db8:{n}::", 64) if ipv6 else (f"198.18.{n}.", 24)
        inside(self.core, f"ip addr add {base}1/{bits} dev port{n}")
        inside(edge, f"ip addr add {base}2/{bits} dev wan")
        inside(edge, f"ip route add default via {base}1 congctl cubic")
        self.sites.append(Site(self, name, space, edge, n, f"{base}2"))
        return self.sites[-1]

    def _delay(self, n, milliseconds):
        """Lead a line through a process that holds each packet back; not all kernels have netem."""
        inside(
            self.core, f"ip link add far{n} up type bridge", f"ip link set line{n} master far{n}"
        )
        for tap, bridge in ((f"a{n}", f"far{n}"), (f"b{n}", f"port{n}")):
            inside(self.core, f"ip tuntap add {tap} mode tap")
            inside(self.core, f"ip link set {tap} master {bridge} txqueuelen 5000 up")
        hub = self.folder / f"switch{n}"
        self.folder.mkdir(parents=True, exist_ok=True)
        for line in (
            f"vde_switch --hub --tap a{n} --sock {hub}",
            f"wirefilter -v {hub}:tap://b{n} -d {milliseconds}",
        ):
            words = ["ip", "netns", "exec", self.core, *line.split()]
            quiet = dict.fromkeys(("stdout", "stderr"), subprocess.DEVNULL)
            process = self.enter_context(subprocess.Popen(words, stdin=subprocess.PIPE, **quiet))
            self.callback(process.kill)
            time.sleep(0.7)

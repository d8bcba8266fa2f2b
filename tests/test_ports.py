"""A port that a test has reserved is still free when its command listens at it."""

import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests import ports


@pytest.mark.skipif(sys.platform != "linux", reason="the range is read from /proc")
def test_the_system_gives_no_reserved_port_to_a_socket_that_asks_for_any():
    lowest, _ = Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()
    assert ports.PORTS[-1] < int(lowest)


def test_a_reserved_port_is_free_for_a_listener_but_not_for_another_process():
    port = ports.reserve_port()
    socket.create_server(("", port)).close()
    code = f"import ports; ports.PORTS = [{port}]; ports.reserve_port()"
    other = subprocess.run(
        [sys.executable, "-S", "-c", code],
        cwd=Path(ports.__file__).parent,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert "no free port was found" in other.stderr


def test_a_port_at_which_another_program_listens_is_not_reserved(monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        monkeypatch.setattr(ports, "PORTS", [listener.getsockname()[1]])
        with pytest.raises(OSError, match="no free port was found"):
            ports.reserve_port()

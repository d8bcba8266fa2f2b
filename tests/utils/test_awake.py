"""A machine stays awake while it trains. The desktop is a stand-in on a bus of the test's own."""

import contextlib
import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from unittest import mock

import pytest

from tests import forks
from tests.app.pooled_runs import TINY, text_in
from tests.chaos import Cluster
from thinwire.utils.awake import WakeLock

pytestmark = [pytest.mark.long, pytest.mark.skipif(sys.platform != "linux", reason="needs D-Bus")]
_BUS = """<busconfig><type>session</type><listen>unix:path={}</listen><policy context="default">
<allow send_destination="*"/><allow receive_sender="*"/><allow own="*"/></policy></busconfig>"""


def until(holds, seconds=30):
    end = time.monotonic() + seconds
    while not holds():
        assert time.monotonic() < end
        time.sleep(0.02)


@pytest.fixture
def desktop(tmp_path_factory, monkeypatch):
    """Return the list of calls that GNOME's session manager has received."""
    if not shutil.which("dbus-daemon"):
        pytest.skip("dbus-daemon is not installed")
    from jeepney import HeaderFields, MessageType, message_bus, new_method_return
    from jeepney.io.blocking import open_dbus_connection

    def answer():
        with contextlib.suppress(OSError):  # The bus ends with the test.
            while message := connection.receive():
                if message.header.message_type is MessageType.method_call:
                    calls.append(message.header.fields[HeaderFields.member])
                    connection.send(new_method_return(message, "u", (1,)))

    calls = []
    folder = tmp_path_factory.mktemp("bus")
    (folder / "bus.conf").write_text(_BUS.format(folder / "bus"))
    words = ["dbus-daemon", f"--config-file={folder / 'bus.conf'}", "--print-address"]
    with subprocess.Popen(words, stdout=subprocess.PIPE, text=True) as bus:
        try:
            address = bus.stdout.readline().strip()
            monkeypatch.setenv("DBUS_SESSION_BUS_ADDRESS", address)
            connection = open_dbus_connection(address)
            connection.send_and_get_reply(message_bus.RequestName("org.gnome.SessionManager"))
            threading.Thread(target=answer, daemon=True).start()
            yield calls
        finally:
            bus.kill()


def test_a_run_on_one_machine_keeps_it_awake_until_its_end(desktop, tmp_path):
    forks.done("train", *TINY, f"--data.path={text_in(tmp_path)}", "--steps=30", cwd=tmp_path)
    assert desktop == ["Inhibit", "Uninhibit"]


def test_a_pause_lets_a_joining_machine_sleep_until_the_run_goes_on(desktop, tmp_path):
    with Cluster(tmp_path) as cluster:
        with mock.patch.dict(os.environ, DBUS_SESSION_BUS_ADDRESS=""):
            cluster.train("--steps=100000", "--pipeline.deadline=6", "--link.latency=50ms")
        cluster.join()
        cluster.until(cluster.losses, 150)
        assert desktop == ["Inhibit"]
        cluster.proxy.darken(15)
        cluster.until(lambda: desktop[:3] == ["Inhibit", "Uninhibit", "Inhibit"], 80)


def test_the_lock_starts_no_thread_and_can_be_taken_again(desktop):
    lock = WakeLock()
    threads = threading.active_count()
    for count in (1, 2):
        with lock:
            lock.acquire()
            until(lambda count=count: desktop.count("Inhibit") == count)
            assert threading.active_count() == threads
            pid = lock._holder.pid
        assert forks.has_ended(pid)


def hold_and_die():
    lock = WakeLock()
    lock.acquire()
    print(lock._holder.pid, flush=True)
    os.kill(os.getpid(), signal.SIGKILL)


def test_a_killed_run_leaves_no_process_even_if_the_desktop_never_answers(tmp_path):
    with socket.create_server(str(tmp_path / "bus"), family=socket.AF_UNIX):
        environment = {"DBUS_SESSION_BUS_ADDRESS": f"unix:path={tmp_path / 'bus'}"}
        with forks.Fork(hold_and_die, tmp_path, environment) as run:
            pid = int(run.communicate(60)[0])
            until(lambda: forks.has_ended(pid))


def test_without_a_desktop_nothing_is_said_or_left(tmp_path, monkeypatch, capfd):
    monkeypatch.setenv("DBUS_SESSION_BUS_ADDRESS", f"unix:path={tmp_path / 'none'}")
    with WakeLock() as lock:
        until(lambda: forks.has_ended(lock._holder.pid))
    assert capfd.readouterr() == ("", "")

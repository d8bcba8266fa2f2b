"""Terminals of 80 columns in tmux, on which commands run as a user sees them."""

import contextlib
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from functools import partial

import pytest

from tests import forks

COLUMNS = 80


class Terminal(contextlib.ExitStack):
    """The terminal of the machine ``host``, with a tmux server of its own."""

    def __init__(self, host):
        super().__init__()
        if not shutil.which("tmux"):
            pytest.skip("tmux is not installed")
        self.host = host
        self._socket = f"{self.enter_context(tempfile.TemporaryDirectory())}/tmux"
        self.tmux("new-session", "-d", "-x", str(COLUMNS), "-y", "100", "sleep 3600")
        self.callback(self.tmux, "kill-server")
        self._device = self.tmux("display-message", "-p", "#{pane_tty}").strip()

    def tmux(self, *words):
        command = ["tmux", "-u", "-f", os.devnull, "-S", self._socket, *words]
        return subprocess.check_output(command, encoding="utf-8", timeout=30)

    def command(self, *words):
        """Return a function that runs the thinwire command on this terminal, for a fork."""
        return partial(_run_on, self._device, self.host, words)

    def types(self, line):
        self.tmux("send-keys", "-l", f"{line}\r")

    @property
    def text(self):
        return self.tmux("capture-pane", "-p").rstrip()

    @property
    def is_unbroken(self):
        """Whether the terminal itself has had to wrap no line."""
        joined = self.tmux("capture-pane", "-p", "-J").rstrip()
        return len(joined.splitlines()) == len(self.text.splitlines())

    def shows(self, text, count=1, seconds=100):
        """Wait until ``text`` stands on the screen so often, and return the screen."""
        end = time.monotonic() + seconds
        while (screen := self.text).count(text) < count:
            assert time.monotonic() < end, screen
            assert not re.search("Traceback|thinwire: error", screen), screen
            time.sleep(0.1)
        return screen


def _run_on(device, host, words):
    terminal = os.open(device, os.O_RDWR | os.O_NOCTTY)
    for number in range(3):
        os.dup2(terminal, number)
    sys.stdin = open(0, closefd=False)  # noqa: SIM115
    sys.stdout = sys.__stdout__ = open(1, "w", encoding="utf-8", closefd=False)  # noqa: SIM115
    for name in ("COLUMNS", "LINES", "NO_COLOR"):
        os.environ.pop(name, None)
    os.environ["TERM"] = "screen-256color"
    socket.gethostname = lambda: host
    return forks.command(words)

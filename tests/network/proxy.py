"""A bad network between a test's own processes: it cuts, swallows and damages."""

import contextlib
import socket
import threading
import time


class Proxy:
    """Forwards to ``target``. ``change``: what becomes of bytes on the way."""

    piece = 1 << 16  # the most bytes that it forwards at once

    def __init__(self, target, change=lambda data: data, port=0):
        self.target, self.change, self.connections = target, change, 0
        self._open, self._dark_until = set(), 0.0
        self._listener = socket.create_server(("127.0.0.1", port))
        self.address = self._listener.getsockname()
        threading.Thread(target=self._accept, daemon=True).start()

    def cut(self):
        """End all connections; returns whether there were any."""
        return bool([_shut(one) for one in [*self._open]])

    def darken(self, seconds):
        """Let nothing through for a while, and tell nobody."""
        self._dark_until = time.monotonic() + seconds

    def close(self):
        _shut(self._listener)
        self._listener.close()
        self.cut()

    def _accept(self):
        with contextlib.suppress(OSError):
            while True:
                near, _ = self._listener.accept()
                threading.Thread(target=self._serve, args=(near,), daemon=True).start()

    def _serve(self, near):
        with contextlib.suppress(OSError), near, socket.create_connection(self.target) as far:
            self._open.add(near)
            self.connections += 1
            (back := threading.Thread(target=self._copy, args=(far, near), daemon=True)).start()
            self._copy(near, far)
            back.join()
        self._open.discard(near)

    def _copy(self, source, target):
        with contextlib.suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(self.piece):
                time.sleep(max(0.0, self._dark_until - time.monotonic()))
                target.sendall(self.change(data))
        _shut(source)
        _shut(target)


def _shut(connection):
    with contextlib.suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)

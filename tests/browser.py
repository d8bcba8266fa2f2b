"""Drives a headless Chromium through the pipes of its DevTools protocol, without a network."""

import base64
import contextlib
import itertools
import json
import os
import shutil
import signal
import subprocess
import time

import pytest

LAPTOP, PHONE = 1280, 390  # widths in pixels
needs_chromium = pytest.mark.skipif(not shutil.which("chromium"), reason="there is no chromium")
_OPTIONS = (
    *("--headless", "--disable-gpu", "--no-first-run", "--remote-debugging-pipe"),
    *("--disable-background-networking", "--disable-component-update"),
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE localhost, EXCLUDE 127.0.0.1",
)


@contextlib.contextmanager
def open_browser(profile):
    """Yield the ``Tab`` of a new browser, whose files go into the folder ``profile``."""
    words = ["chromium", *_OPTIONS, f"--user-data-dir={profile}"]
    if os.geteuid() == 0:  # Chromium refuses to start as root with its sandbox.
        words.append("--no-sandbox")
    # Chromium reads commands from file descriptor 3, and answers on 4.
    command = ["sh", "-c", 'exec "$@" 3<&0 4>&1 </dev/null >/dev/null 2>&1', "sh", *words]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, start_new_session=True) as process:
        try:
            yield Tab(process)
        finally:
            os.killpg(process.pid, signal.SIGKILL)


class Tab:
    """A browser's tab. An error in a page's script fails the next call."""

    def __init__(self, process):
        self._process = process
        self._numbers = itertools.count()
        self._unread = b""
        self._session = {}
        target = self._call("Target.createTarget", url="about:blank")
        self._session = self._call("Target.attachToTarget", flatten=True, **target)
        self._call("Runtime.enable")

    def open(self, url, width=LAPTOP):
        """Load a page in a window of this width."""
        metrics = {"width": width, "height": 800, "deviceScaleFactor": 1, "mobile": False}
        self._call("Emulation.setDeviceMetricsOverride", **metrics)
        self.run("window.isLeft = true")
        self._call("Page.navigate", url=url)
        self.wait_for("!window.isLeft && document.readyState === 'complete'")

    def run(self, script):
        """Return the value of some JavaScript."""
        answer = self._call("Runtime.evaluate", expression=script, returnByValue=True)
        assert "exceptionDetails" not in answer, answer
        return answer["result"].get("value")

    @property
    def text(self):
        """The text that a reader sees, with tabs between the cells of a table."""
        return self.run("document.body.innerText")

    def wait_for(self, script, seconds=20):
        deadline = time.monotonic() + seconds
        while not self.run(script):
            assert time.monotonic() < deadline, f"{script} stays false:\n{self.text}"
            time.sleep(0.05)

    def wait_for_text(self, text, seconds=20):
        self.wait_for(f"document.body.innerText.includes({json.dumps(text)})", seconds)

    def point_at(self, element):
        """Move the mouse to the middle of the element that some JavaScript returns."""
        self.run(f"{element}.scrollIntoView({{block: 'center'}})")
        box = self.run(f"{element}.getBoundingClientRect().toJSON()")
        middle = {"x": box["x"] + box["width"] / 2, "y": box["y"] + box["height"] / 2}
        self._call("Input.dispatchMouseEvent", type="mouseMoved", **middle)

    def save_screenshot(self, path):
        """Save an image of the whole page, for a look at a failure."""
        image = self._call("Page.captureScreenshot", captureBeyondViewport=True)
        path.write_bytes(base64.b64decode(image["data"]))

    def _call(self, method, **parameters):
        number = next(self._numbers)
        request = {"id": number, "method": method, "params": parameters, **self._session}
        self._process.stdin.write(json.dumps(request).encode() + b"\0")
        self._process.stdin.flush()
        while True:
            message = self._read_message()
            assert message.get("method") != "Runtime.exceptionThrown", message
            if message.get("id") == number:
                assert "error" not in message, message
                return message["result"]

    def _read_message(self):
        while b"\0" not in self._unread:
            chunk = self._process.stdout.read1()
            assert chunk, "the browser has ended"
            self._unread += chunk
        message, _, self._unread = self._unread.partition(b"\0")
        return json.loads(message)

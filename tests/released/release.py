"""Runs the commands of a release from its checkout, which ``git archive`` gives.

A server imports the release once and forks for each command. Only that server imports thinwire.
"""

import contextlib
import gc
import importlib
import json
import os
import pkgutil
import runpy
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

#: The commands would spend most of their time on importing these.
PRELOADED = ("torch._dynamo", "transformers.models.llama.modeling_llama", "peft", "thinwire")
#: A command that has other threads starts a new interpreter for each worker.
ONE_THREAD = {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
ONE_THREAD |= {"JE_ARROW_MALLOC_CONF": "background_thread:false"}


class Release(contextlib.AbstractContextManager):
    def __init__(self, checkout):
        self._scratch = tempfile.TemporaryDirectory()
        scratch = self._scratch.name
        self._out = Path(scratch, "out")
        self._err = Path(scratch, "err")
        environment = os.environ | {"THINWIRE_CACHE": scratch, "XDG_CONFIG_HOME": scratch}
        environment |= ONE_THREAD | {"PYTHONPATH": str(checkout.absolute() / "src")}
        self._server = subprocess.Popen(
            [sys.executable, "-P", __file__, self._out, self._err],
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def __exit__(self, *error):
        self._server.communicate()
        self._scratch.cleanup()

    def run(self, folder, *words):
        """Run ``thinwire`` in ``folder``, and return its stdout."""
        self._start(folder, words)
        self._wait(0)
        return self._out.read_text()

    def interrupt(self, folder, *words, when):
        """Run ``thinwire`` in ``folder``, and press Ctrl-C as soon as ``when()`` is true."""
        pid = self._start(folder, words)
        with contextlib.suppress(ProcessLookupError):  # The exit code tells why it has ended.
            while not when():
                os.kill(pid, 0)
                time.sleep(0.005)
            os.kill(pid, signal.SIGINT)
        self._wait(130)

    def _start(self, folder, words):
        print(json.dumps([str(folder), *words]), file=self._server.stdin, flush=True)
        return int(self._server.stdout.readline())

    def _wait(self, expected_code):
        code = int(self._server.stdout.readline())
        if code != expected_code:
            raise RuntimeError(f"exit code {code}\n{self._out.read_text()}{self._err.read_text()}")


def serve(out, err):
    """Answer each command on stdin with the id of its process, and then with its exit code."""
    for name in PRELOADED:
        importlib.import_module(name)
    assert sys.modules["thinwire"].__file__.startswith(os.environ["PYTHONPATH"])
    for module in pkgutil.walk_packages(sys.modules["thinwire"].__path__, "thinwire."):
        if not module.name.endswith("__main__"):
            with contextlib.suppress(ImportError):  # Some need optional packages.
                importlib.import_module(module.name)
    gc.freeze()
    for folder, *words in map(json.loads, sys.stdin):
        pid = os.fork()
        if pid == 0:
            os.chdir(folder)
            os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
            for stream, path in (1, out), (2, err):
                os.dup2(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC), stream)
            signal.signal(signal.SIGINT, signal.default_int_handler)  # A background job ignores it.
            sys.argv = ["thinwire", *words]
            runpy.run_module("thinwire", run_name="__main__")
            sys.exit()
        print(pid, flush=True)
        print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), flush=True)


if __name__ == "__main__":
    serve(*sys.argv[1:])

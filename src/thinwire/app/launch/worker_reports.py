"""A process's part of the bug report: its releases, its kernels, and its tracebacks.

People post that file, so no key and no text of their data may get into it.
"""

from __future__ import annotations

import importlib.util
import logging
import os
import platform
import re
import sys
import traceback
from collections.abc import Callable
from importlib import metadata

import thinwire
from thinwire.app.launch.report import Report
from thinwire.native import library
from thinwire.utils import nvidia, optional_kernels
from thinwire.utils.errors import PeerAborted, iter_causes, list_modules
from thinwire.utils.installation import identify_own

_LIBRARIES = (
    *("torch", "triton", "transformers", "peft", "flash-linear-attention", "bitsandbytes"),
    *("mamba-ssm", "causal-conv1d", "accelerate", "datasets", "gguf", "safetensors", "numpy"),
)
_MODULES = {"flash-linear-attention": "fla"}
#: The key of a run as it may be typed, a token of Hugging Face, and the password in a URL.
_KEY = re.compile(
    r"\b(([a-z2-7]{4}-?){6}|([A-Z2-7]{4}-?){6}|hf_[A-Za-z0-9]{30,})\b|(?<=://)[^/\s@]+(?=@)"
)
_SECRET_VARIABLE = re.compile("KEY|TOKEN|SECRET|PASSWORD")
_SHORTEST_SECRET = 8  # characters; shorter values of such variables are flags and numbers
#: These read, tokenize and print the users' texts, so their errors may quote them in any way.
_TEXT_PACKAGES = ("thinwire.app.data.", "thinwire.app.tasks.", "thinwire.app.generate.")
#: Elsewhere, an error has a text in quotes. Names of modules and tensors are kept.
_QUOTED_TEXT = re.compile(r"""(?<!\w)b?(['"])((?:\\.|[^\\])*?)\1(?!\w)""")
_NAME = re.compile(r"[\w./:-]*", re.ASCII)


class Reporter(logging.Handler):
    """Passes this process's reports to ``send``, without keys and tokens."""

    def __init__(self, send: Callable[[Report], object]) -> None:
        super().__init__()
        self._send = send
        variables = (x for name, x in os.environ.items() if _SECRET_VARIABLE.search(name.upper()))
        self._secrets = [x for x in variables if len(x) >= _SHORTEST_SECRET]

    def collect_kernel_notes(self) -> None:
        """Report the lines on optional kernels from now on, instead of printing them."""
        log = optional_kernels.LOG
        log.setLevel(logging.DEBUG)
        log.handlers = [self]
        log.propagate = False

    def emit(self, record: logging.LogRecord) -> None:
        text = self.format(record)  # A kernel sees only tensors, so its errors quote no data.
        self._send(Report(self._hide_secrets(text), is_shown=record.levelno >= logging.INFO))

    def report_failure(self, subject: str, error: BaseException) -> None:
        """Report the error that ends ``subject``, such as a rank."""
        text = f"{subject} has failed\n{describe_installation()}\n{_format_traceback(error)}"
        self._send(Report(self._hide_secrets(text), is_failure=True))

    def _hide_secrets(self, text: str) -> str:
        for secret in self._secrets:
            text = text.replace(secret, "[a key]")
        return _KEY.sub("[a key]", text)


def describe_installation() -> str:
    """Return the lines on this machine's code, libraries and driver. They don't use a device."""
    system = f"Python {platform.python_version()}, {platform.platform()}"
    releases = ", ".join(f"{name} {_find_release(name)}" for name in _LIBRARIES)
    lines = [
        f"thinwire {thinwire.__version__}, {identify_own()}; {system}",
        f"libraries: {releases}",
        f"driver: {nvidia.describe_driver()}",
        f"compression kernels: {library.why_missing() or library.level()}",
    ]
    return "\n".join(lines)


def _find_release(name: str) -> str:
    try:
        return metadata.version(name)
    except metadata.PackageNotFoundError:
        # It may be imported from a clone of its source.
        module_name = _MODULES.get(name, name.replace("-", "_"))
        module = sys.modules.get(module_name)
        if module is None and importlib.util.find_spec(module_name) is None:
            return "missing"
        return str(getattr(module, "__version__", "of an unknown release"))


def _format_traceback(error: BaseException) -> str:
    """Return the traceback of an error and of its causes, without what may be a user's text."""
    causes = [*iter_causes(error)]
    parts = []
    has_text = False
    for cause in reversed(causes):
        has_text |= _may_quote_text(cause)  # An error may repeat the words of its cause.
        message = "".join(traceback.format_exception_only(cause)).rstrip()
        if isinstance(cause, PeerAborted):
            message = "PeerAborted: this only follows from the failure of another rank"
        elif has_text:
            message = f"{type(cause).__name__}, whose message may quote the data, and is left out"
        frames = "".join(traceback.format_tb(cause.__traceback__))
        parts.append(f"Traceback (most recent call last):\n{frames}{_hide_quotes(message)}")
    return "\nThat has led to:\n".join(parts)


def _may_quote_text(error: BaseException) -> bool:
    if type(error) is RuntimeError or type(error).__module__ == "torch":  # These are about tensors.
        return False
    if isinstance(error, PeerAborted):  # The other rank reports its error by itself.
        return True
    ours = [module for module in list_modules(error) if module.startswith("thinwire.")]
    return isinstance(error, UnicodeError) or bool(ours and ours[-1].startswith(_TEXT_PACKAGES))


def _hide_quotes(message: str) -> str:
    return _QUOTED_TEXT.sub(lambda x: x[0] if _NAME.fullmatch(x[2]) else "[a text]", message)

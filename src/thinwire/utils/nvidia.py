"""Ask ``nvidia-smi`` why torch finds no CUDA device."""

from __future__ import annotations

import contextlib
import functools
import os
import re
import shutil
import subprocess
import tempfile

import torch

#: The major version of CUDA in the build of torch that is advised, also in docs/guide/install.md.
_CUDA = 13
_INSTALL = (
    "pip uninstall -y torch, then "
    f"pip install torch --index-url https://download.pytorch.org/whl/cu{_CUDA}0"
)
#: nvidia-smi takes a second or two to wake an idle card, and hangs on a faulty one.
_TIMEOUT_S = 5.0


@functools.cache
def why_unseen() -> str:
    """Explain why torch misses an NVIDIA card, and what to do. Call this if it finds none.

    Returns:
        One line, which is empty if ``nvidia-smi`` is missing, fails, hangs or lists no card.
    """
    cards = re.findall(r"^GPU \d+: (.+) \(UUID: ", _output_of("--list-gpus"), re.MULTILINE)
    if not cards:
        return ""
    found = f"nvidia-smi finds {cards[0]}"
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    if visible is not None and _hides_all(visible, len(cards)):
        return f"{found}, but CUDA_VISIBLE_DEVICES={visible!r} hides it"

    # Newer drivers write "CUDA UMD Version".
    match = re.search(r"CUDA (?:UMD )?Version: *(\d+)\.\d+", _output_of())
    driver = int(match[1]) if match else None
    if torch.version.cuda is None:
        cause = f"{found}, but torch {torch.__version__} is a build without CUDA"
        if driver is not None and driver < _CUDA:
            return f"{cause}; install an NVIDIA driver for CUDA {_CUDA}, and run {_INSTALL}"
        return f"{cause}; run {_INSTALL}"
    # A driver runs all minor versions of its own major version.
    needed = int(torch.version.cuda.partition(".")[0])
    if driver is not None and driver < needed:
        return (
            f"{found}, but its driver is for CUDA {driver}, and torch {torch.__version__} needs "
            f"CUDA {needed}; install a newer NVIDIA driver"
        )
    return f'{found}, but torch does not; python -c "import torch; torch.cuda.init()" says why'


def _hides_all(visible: str, count: int) -> bool:
    """Return whether this value of CUDA_VISIBLE_DEVICES leaves none of ``count`` cards."""
    # CUDA ignores the first entry that names no card, and all after it.
    first = visible.partition(",")[0].strip()
    if first.isdecimal():
        return int(first) >= count
    return not first.startswith(("GPU-", "MIG-"))


def _output_of(*arguments: str) -> str:
    """Return what ``nvidia-smi`` prints, or nothing unless it succeeds in time."""
    program = shutil.which("nvidia-smi")
    if program is None:
        return ""
    # subprocess.run would wait for ever for a process that is stuck in the driver.
    with contextlib.suppress(OSError, subprocess.TimeoutExpired), tempfile.TemporaryFile() as out:
        process = subprocess.Popen(
            [program, *arguments], stdin=subprocess.DEVNULL, stdout=out, stderr=subprocess.DEVNULL
        )
        try:
            process.wait(_TIMEOUT_S)
        finally:
            process.kill()
            process.wait(1)
        if process.returncode == 0:
            out.seek(0)
            return out.read().decode(errors="replace")
    return ""

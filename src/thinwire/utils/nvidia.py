"""Explain why torch can't use an NVIDIA card, and name the build and the driver that can."""

from __future__ import annotations

import contextlib
import functools
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Sequence
from typing import NamedTuple

import torch


class _Card(NamedTuple):
    name: str
    capability: int | None  # as in sm_61; None if nvidia-smi does not tell it


class _Build(NamedTuple):
    """A build on torch's index, the major version of its CUDA, and the cards that it runs."""

    tag: str
    cuda: int
    capabilities: range

    def runs(self, card: _Card) -> bool:
        return card.capability is None or card.capability in self.capabilities


#: The builds that are advised, the preferred one first; docs/start/install.md names the same.
_BUILDS = (_Build("cu130", 13, range(75, 130)), _Build("cu126", 12, range(50, 100)))
#: nvidia-smi takes a second or two to wake an idle card, and hangs on a faulty one.
_TIMEOUT_S = 5.0


@functools.cache
def why_unseen() -> str:
    """Explain why torch misses an NVIDIA card, and what to do. Call this if it finds none.

    Returns:
        One line, which is empty if ``nvidia-smi`` is missing, fails, hangs or lists no card.
    """
    cards = _list_cards()
    if not cards:
        return ""
    found = f"nvidia-smi finds {' and '.join(dict.fromkeys(card.name for card in cards))}"
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    if visible is not None and _hides_all(visible, len(cards)):
        return f"{found}, but CUDA_VISIBLE_DEVICES={visible!r} hides it"

    driver = _read_driver_cuda()
    if torch.version.cuda is None:
        cause = f"torch {torch.__version__} is a build without CUDA"
        return f"{found}, but {cause}; {_advise(cards, driver)}"
    # A driver runs all minor versions of its own major version.
    needed = int(torch.version.cuda.partition(".")[0])
    if driver is None or driver >= needed:
        return f'{found}, but torch does not; python -c "import torch; torch.cuda.init()" says why'
    cause = f"its driver is for CUDA {driver}, and torch {torch.__version__} needs CUDA {needed}"
    advice = _advise(cards, driver)
    # A newer driver is no help to a card that the installed build has dropped.
    if all(card.capability in _BUILDS[0].capabilities for card in cards):
        has_other_build = _choose_build(cards, driver).cuda <= driver
        advice = "install a newer NVIDIA driver" + (f", or {advice}" if has_other_build else "")
    return f"{found}, but {cause}; {advice}"


def why_unsupported(index: int) -> str:
    """Explain that this torch has no kernels for a card that it finds, and what to do.

    Returns:
        One line, which is empty if torch has such kernels, or does not say which it has.
    """
    try:
        compiled = re.findall(r"sm_(\d+)", " ".join(torch.cuda.get_arch_list()))
        found = map(torch.cuda.get_device_properties, range(torch.cuda.device_count()))
        cards = [_Card(card.name, 10 * card.major + card.minor) for card in found]
    except (RuntimeError, AttributeError):
        return ""
    card = cards[index]
    assert card.capability is not None
    major, minor = divmod(card.capability, 10)
    # Kernels run on later cards of their own major version.
    if not compiled or any(10 * major <= int(code) <= card.capability for code in compiled):
        return ""
    cause = (
        f"torch {torch.__version__} has no kernels for {card.name}, "
        f"whose compute capability is {major}.{minor}"
    )
    # A build for this card must not lose another one that has a build.
    cards = [other for other in cards if other == card or any(b.runs(other) for b in _BUILDS)]
    driver = _read_driver_cuda()
    build = _choose_build(cards, driver)
    if not build.runs(card) and any(other.runs(card) for other in _BUILDS):
        return f"{cause}; no build of torch runs both it and the other cards of this machine"
    return f"{cause}; {_advise(cards if build.runs(card) else [card], driver)}"


@functools.cache  # nvidia-smi may hang once the card has failed.
def describe_driver() -> str:
    """Return the release of the driver with each card's name, and the CUDA of torch's build."""
    table = _run_smi("--query-gpu=driver_version,name,memory.total", "--format=csv,noheader")
    cards = "; ".join(table.strip().splitlines()) or "nvidia-smi names none"
    build = f"ROCm {torch.version.hip}" if torch.version.hip else f"CUDA {torch.version.cuda}"
    is_for_cards = torch.version.hip or torch.version.cuda
    return f"{cards}; torch is built for {build if is_for_cards else 'neither CUDA nor ROCm'}"


def _choose_build(cards: Sequence[_Card], driver: int | None) -> _Build:
    """Return the build that runs the newest card and most others, if possible with this driver."""
    newest = max(cards, key=lambda card: card.capability or 0)

    def rate(build: _Build) -> tuple[bool, int, bool]:
        # A driver that is too old for any build is nearest to the oldest, which runs old cards too.
        suits_driver = driver is None or build.cuda <= max(driver, _BUILDS[-1].cuda)
        return build.runs(newest), len([*filter(build.runs, cards)]), suits_driver

    return max(_BUILDS, key=rate)


def _advise(cards: Sequence[_Card], driver: int | None) -> str:
    """Return what to install for these cards, whose driver is for this major version of CUDA."""
    build = _choose_build(cards, driver)
    if not any(map(build.runs, cards)):
        if all((card.capability or 0) < build.capabilities.start for card in cards):
            return "no build of torch that thinwire supports runs so old a card"
        return "install the newest build that https://pytorch.org/get-started/locally/ lists"
    advice = (
        "run pip uninstall -y torch, then "
        f"pip install torch --index-url https://download.pytorch.org/whl/{build.tag}"
    )
    if driver is not None and driver < build.cuda:
        advice = f"install an NVIDIA driver for CUDA {build.cuda} or newer, and {advice}"
    if others := [card.name for card in cards if not build.runs(card)]:
        return f"{advice} (that build can't use {' and '.join(others)})"
    if build != _BUILDS[-1] and not all(card.capability for card in cards):
        return f"{advice} (write {_BUILDS[-1].tag} for a card older than the GTX 16 series)"
    return advice


def _list_cards() -> list[_Card]:
    names = re.findall(r"^GPU \d+: (.+) \(UUID: ", _run_smi("--list-gpus"), re.MULTILINE)
    if not names:
        return []
    # Drivers before release 510 do not know this field.
    table = _run_smi("--query-gpu=name,compute_cap", "--format=csv,noheader")
    rows = re.findall(r"^(.+), *(\d+)\.(\d)\s*$", table, re.MULTILINE)
    capabilities = {name: int(major + minor) for name, major, minor in rows}
    return [_Card(name, capabilities.get(name)) for name in names]


def _read_driver_cuda() -> int | None:
    """Return the major version of CUDA that the driver is for, if it tells that."""
    # Newer drivers write "CUDA UMD Version".
    match = re.search(r"CUDA (?:UMD )?Version: *(\d+)\.\d+", _run_smi())
    return int(match[1]) if match else None


def _hides_all(visible: str, count: int) -> bool:
    """Return whether this value of CUDA_VISIBLE_DEVICES leaves none of ``count`` cards."""
    # CUDA ignores the first entry that names no card, and all after it.
    first = visible.partition(",")[0].strip()
    if first.isdecimal():
        return int(first) >= count
    return not first.startswith(("GPU-", "MIG-"))


def _run_smi(*arguments: str) -> str:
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

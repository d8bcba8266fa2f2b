"""The checks of ``thinwire selftest``: whether this machine computes the same bytes as others.

Codecs and schemes are compared with the golden bytes at every level of the kernels that the machine
has, on the eager twin, and on CUDA where there is a device: by Triton's kernels and by the twin.
Under TRITON_INTERPRET=1 Triton's run on the CPU. With ``--device``, training on it is tried instead
of all levels but the one in use.
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import json
import platform
import sys
from collections.abc import Callable, Iterator

import torch

from thinwire.native import library, triton_use
from thinwire.reference_hashes import CODECS as CODECS
from thinwire.reference_hashes import SCHEMES as SCHEMES
from thinwire.reference_hashes import bell as bell
from thinwire.reference_hashes import cases as cases
from thinwire.reference_hashes import codec_digest as codec_digest
from thinwire.reference_hashes import integers as integers
from thinwire.reference_hashes import scheme_digest as scheme_digest
from thinwire.utils import devices
from thinwire.utils.console.errors import blame

_WHAT_TO_DO = "report this, and do not train this machine together with others"


@dataclasses.dataclass(frozen=True)
class Result:
    """What one codec or scheme gave at one level: a hash, or the error that it raised."""

    level: str
    kind: str
    spec: str
    found: str
    expected: str

    @property
    def ok(self) -> bool:
        return self.found == self.expected


#: The eager twin on a CUDA device.
CUDA = "cuda"


def levels() -> list[str]:
    """What can be tested here."""
    triton = [] if why_no_triton() else [library.TRITON]
    cuda = [CUDA] if torch.cuda.is_available() else []
    return [*library.levels(), library.EAGER, *triton, *cuda]


def why_no_triton() -> str:
    """One line that says why Triton's kernels cannot be tested here; empty if they can."""
    if triton_use.interpreted():
        return ""
    if not torch.cuda.is_available():
        return "there is no CUDA device"
    return triton_use.why_not(_cuda())


def _cuda() -> torch.device:
    return torch.device("cuda", torch.cuda.current_device())


def _where(level: str) -> tuple[torch.device, contextlib.AbstractContextManager[None]]:
    """The device on which a level is tested, and what makes it the level in use."""
    if level == CUDA:
        return _cuda(), library.forced(library.EAGER)
    if level == library.TRITON and not triton_use.interpreted():
        return _cuda(), contextlib.nullcontext()
    return torch.device("cpu"), library.forced(level)


def check(level: str) -> Iterator[Result]:
    """Every codec and scheme at one of ``levels()``."""
    device, in_use = _where(level)
    with in_use:
        for spec, expected in CODECS.items():
            yield Result(level, "codec", spec, _found(codec_digest, spec, device), expected)
        for spec, expected in SCHEMES.items():
            yield Result(level, "scheme", spec, _found(scheme_digest, spec, device), expected)


def _found(digest: Callable[[str, torch.device], str], spec: str, device: torch.device) -> str:
    try:
        return digest(spec, device)
    except (ValueError, RuntimeError) as error:
        return f"{type(error).__name__}: {' '.join(str(error).split())}"


def examine(options: argparse.Namespace) -> int:
    """Run the checks, and return the exit code. Raises ConfigError.

    Keys:
        ok: Whether all checks have passed.
        machine, torch: The processor's architecture, and the version of torch.
        why_no_kernels, why_no_triton: The reasons why the CPU kernels or the Triton kernels were
            not tested, or null.
        results: The ``level``, ``kind`` and ``spec`` of each codec or scheme, the hash that was
            ``found``, the ``expected`` one, and ``ok``.
        device: With ``--device``, the checks, each with ``name``, ``ok``, ``text`` and ``figures``.
            The figures of ``link`` are ``codecs``, ``tokens_per_s`` and ``difference``. Those of
            ``block`` are ``dtype``, ``tokens``, ``tokens_per_s``, ``difference``, ``attention``,
            ``masked_attention``, and ``peak`` and ``estimate`` in bytes. Those of ``weights`` are
            ``format``, ``dtype``, ``widener``, ``is_direct`` and ``kernels``. Those of ``qwen3.5``
            are ``kind`` and ``difference`` for a block, ``tokens``, ``right`` and ``token_s`` for
            generation, and the kernels ``used`` and ``unused``.
    """
    if options.device is not None:
        with blame(f"--device {options.device}", ValueError):
            devices.choose(options.device)
    results: list[Result] = []
    if library.why_missing() and not options.json:
        print(f"{'kernels':<10} not here: {library.why_missing()}")
    if options.device is None and why_no_triton() and not options.json:
        print(f"{library.TRITON:<10} not tested: {why_no_triton()}")
    for level in levels() if options.device is None else [library.level()]:
        part = list(check(level))
        results += part
        if not options.json:
            print(_line(level, part), flush=True)
    wrong = [result for result in results if not result.ok]
    checks = [] if options.device is None else _on_device(options.device, quiet=options.json)
    failed = [check for check in checks if not check["ok"]]
    if options.json:
        document = _document(results) | {"ok": not (wrong or failed)}
        print(json.dumps(document | ({"device": checks} if checks else {}), indent=1))
    if wrong:
        print(f"thinwire: error: {_complaint(wrong)}", file=sys.stderr)
    elif failed:
        line = f"the check '{failed[0]['name']}' fails on {options.device}"
        print(f"thinwire: error: {line}; report this with the output above", file=sys.stderr)
    elif checks and not options.json:
        print(f"All checks have passed on {options.device}.")
    return 1 if wrong or failed else 0


def _on_device(name: str, quiet: bool) -> list[dict[str, object]]:
    """Run the checks of a device, and show each as it ends."""
    # Pipelines take seconds to import.
    from thinwire.app.tools.selftest.device_checks import findings

    checks = []
    for finding in findings(name):
        checks.append(finding._asdict() | {"figures": finding.figures or {}})
        if not quiet:
            print(
                f"{finding.name:<12} {'' if finding.ok else 'FAILED: '}{finding.text}", flush=True
            )
    return checks


def _line(level: str, part: list[Result]) -> str:
    counted = f"{len(CODECS)} codecs, {len(SCHEMES)} schemes"
    wrong = sum(not result.ok for result in part)
    return f"{level:<12} {counted}  {f'{wrong} WRONG' if wrong else 'ok'}"


def _complaint(wrong: list[Result]) -> str:
    first = wrong[0]
    others = f", and {len(wrong) - 1} more" if len(wrong) > 1 else ""
    return (
        f"{first.kind} {first.spec} at level {first.level} gives {first.found}, "
        f"not {first.expected}{others}: {_WHAT_TO_DO}"
    )


def _document(results: list[Result]) -> dict[str, object]:
    return {
        "ok": all(result.ok for result in results),
        "machine": platform.machine(),
        "torch": torch.__version__,
        "why_no_kernels": library.why_missing() or None,
        "why_no_triton": why_no_triton() or None,
        "results": [{**dataclasses.asdict(r), "ok": r.ok} for r in results],
    }

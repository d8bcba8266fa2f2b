"""Write an output folder atomically: it appears completely or not at all."""

from __future__ import annotations

import contextlib
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

from safetensors import SafetensorError

from thinwire.config.config import ConfigError
from thinwire.utils.console.errors import NoSpaceError
from thinwire.utils.console.words import FULL_DISK
from thinwire.utils.disk import patiently


def require_new_path(out: str | None, default: Path) -> Path:
    """Return the path that ``--out`` names; raises ConfigError if something is there."""
    path = default if out is None else Path(out)
    if os.path.lexists(path):
        raise ConfigError(
            f"{path} is there already; name a new folder with --out"
            if out is None
            else f"--out {path} is there already; name a new folder"
        )
    return path


def discard_temporary(out: Path) -> None:
    """Delete the temporary folder that a killed process has left for ``out``."""
    shutil.rmtree(_temporary_path(out), ignore_errors=True)


def _temporary_path(out: Path) -> Path:
    return out.with_name(f".{out.name}.part")


@contextlib.contextmanager
def atomic_folder(out: Path, is_outdated: Callable[[str], bool] | None = None) -> Iterator[Path]:
    """Yield a folder that is renamed to ``out`` if the block succeeds. Raises ConfigError.

    With ``is_outdated``, an existing ``out`` is replaced. Its files that are neither written anew
    nor outdated by their name are the user's own, and are kept.
    """
    if is_outdated is not None and out.is_symlink():
        out = out.resolve()  # The link stays, and leads to the new files.
    temporary = _temporary_path(out)
    try:
        shutil.rmtree(temporary, ignore_errors=True)
        temporary.mkdir(parents=True)
        yield temporary
        for file in temporary.rglob("*.safetensors"):  # The library lets only their owner read.
            with contextlib.suppress(OSError):
                file.chmod(temporary.stat().st_mode & 0o666)
        if is_outdated is not None and out.exists():
            _replace_folder(out, temporary, is_outdated)
        else:
            patiently(temporary.rename, out)
    except (OSError, SafetensorError) as error:
        reason = getattr(error, "strerror", None) or str(error)
        if _is_disk_full(reason):
            raise NoSpaceError(f"--out {out}: {reason}") from None
        raise ConfigError(f"--out {out}: {reason}") from None
    finally:
        shutil.rmtree(temporary, ignore_errors=True)


def _is_disk_full(reason: str) -> bool:
    # The errors of safetensors have no number, but they quote the system's text.
    return any(os.strerror(number) in reason for number in FULL_DISK)


def _replace_folder(out: Path, new: Path, is_outdated: Callable[[str], bool]) -> None:
    """Swap whole folders, so that ``out`` never has files of both."""
    old = Path(tempfile.mkdtemp(prefix=f".{out.name}.", dir=out.parent), out.name)
    patiently(out.rename, old)
    patiently(new.rename, out)
    for path in [*old.iterdir()]:
        if not is_outdated(path.name) and not os.path.lexists(out / path.name):
            patiently(path.rename, out / path.name)
    shutil.rmtree(old.parent, ignore_errors=True)

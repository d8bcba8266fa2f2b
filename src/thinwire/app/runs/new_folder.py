"""Write an output folder atomically: it appears completely or not at all."""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

from safetensors import SafetensorError

from thinwire.app.config.config import ConfigError
from thinwire.utils.console.errors import NoSpaceError
from thinwire.utils.console.words import is_disk_full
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
    shutil.rmtree(_name_temporary(out), ignore_errors=True)


def _name_temporary(out: Path) -> Path:
    out = _follow_link(out)
    return out.with_name(f".{out.name}.part")


def _follow_link(out: Path) -> Path:
    return Path(os.path.realpath(out)) if out.is_symlink() else out


def list_kept_folders(out: Path, suffix: str) -> tuple[list[Path], Path]:
    """Return the earlier versions of ``out`` that have ``suffix``, and the path for the next."""
    out = _follow_link(out)
    kept: list[Path] = []
    path = out.with_name(f"{out.name}{suffix}")
    while os.path.lexists(path):
        kept.append(path)
        path = out.with_name(f"{out.name}{suffix}-{len(kept) + 1}")
    return kept, path


@contextlib.contextmanager
def atomic_folder(out: Path, keep_as: Path | None = None) -> Iterator[Path]:
    """Yield a folder that is renamed to ``out`` if the block succeeds. Raises ConfigError.

    With ``keep_as``, an existing ``out`` is first renamed to that, with all that the user has
    edited or added there.
    """
    if keep_as is not None:
        out = _follow_link(out)  # The link stays, and leads to the new files.
    temporary = _name_temporary(out)
    try:
        discard_temporary(out)
        temporary.mkdir(parents=True)
        yield temporary
        for file in temporary.rglob("*.safetensors"):  # The library lets only their owner read.
            with contextlib.suppress(OSError):
                file.chmod(temporary.stat().st_mode & 0o666)
        if keep_as is not None:
            patiently(out.rename, keep_as)
        patiently(temporary.rename, out)
    except (OSError, SafetensorError) as error:
        reason = getattr(error, "strerror", None) or str(error)
        if is_disk_full(error):
            raise NoSpaceError(f"--out {out}: {reason}") from None
        raise ConfigError(f"--out {out}: {reason}") from None
    finally:
        discard_temporary(out)


def link_or_copy(source: str | Path, target: str | Path) -> None:
    """Give a file a second name, which costs no space, or copy it."""
    try:
        os.link(source, target, follow_symlinks=False)
    except (OSError, NotImplementedError):  # Some file systems have no hard links.
        shutil.copy2(source, target, follow_symlinks=False)

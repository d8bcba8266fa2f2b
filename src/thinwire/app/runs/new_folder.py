"""Write an output folder atomically: it appears completely or not at all."""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Callable, Iterator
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
    recover_replacement(out)
    shutil.rmtree(_hidden_path(out, "part"), ignore_errors=True)


def recover_replacement(out: Path) -> None:
    """If the replacement of ``out`` was interrupted, leave either the old folder or the new one."""
    old = _hidden_path(out, "old")
    if not os.path.lexists(old):
        return
    with contextlib.suppress(OSError):  # The next export reports a folder that can't be written.
        if not out.exists():
            patiently(old.rename, out.resolve())
            return
        # Under this name, a folder that is half deleted is never brought back.
        deleted = _hidden_path(out, "part")
        shutil.rmtree(deleted, ignore_errors=True)
        patiently(old.rename, deleted)
        shutil.rmtree(deleted, ignore_errors=True)


def _hidden_path(out: Path, suffix: str) -> Path:
    if out.is_symlink():
        out = Path(os.path.realpath(out))
    return out.with_name(f".{out.name}.{suffix}")


@contextlib.contextmanager
def atomic_folder(out: Path, is_outdated: Callable[[str], bool] | None = None) -> Iterator[Path]:
    """Yield a folder that is renamed to ``out`` if the block succeeds. Raises ConfigError.

    With ``is_outdated``, an existing ``out`` is replaced. Its files that are neither written anew
    nor outdated by their name are the user's own, and are kept.
    """
    if is_outdated is not None and out.is_symlink():
        out = out.resolve()  # The link stays, and leads to the new files.
    temporary = _hidden_path(out, "part")
    try:
        discard_temporary(out)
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
        if is_disk_full(error):
            raise NoSpaceError(f"--out {out}: {reason}") from None
        raise ConfigError(f"--out {out}: {reason}") from None
    finally:
        discard_temporary(out)


def _replace_folder(out: Path, new: Path, is_outdated: Callable[[str], bool]) -> None:
    """Swap whole folders, so that ``out`` never has files of both.

    The user's files are in both folders by then, so ``recover_replacement`` may keep either.
    """
    for path in out.iterdir():
        if not is_outdated(path.name):
            _link_missing(path, new / path.name)
    patiently(out.rename, _hidden_path(out, "old"))
    patiently(new.rename, out)


def _link_missing(path: Path, target: Path) -> None:
    """Give ``target`` the file at ``path``, or those files of the folder there that it lacks."""
    is_folder = path.is_dir() and not path.is_symlink()
    if is_folder and target.is_dir():
        for child in path.iterdir():
            _link_missing(child, target / child.name)
    elif os.path.lexists(target):
        return
    elif is_folder:
        shutil.copytree(path, target, symlinks=True, copy_function=link_or_copy)
    else:
        link_or_copy(path, target)


def link_or_copy(source: str | Path, target: str | Path) -> None:
    """Give a file a second name, which costs no space, or copy it."""
    try:
        os.link(source, target, follow_symlinks=False)
    except (OSError, NotImplementedError):  # Some file systems have no hard links.
        shutil.copy2(source, target, follow_symlinks=False)

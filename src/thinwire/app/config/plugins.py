"""Plugins: Python files and installed packages that register codecs, schemes, exchanges,
optimizers and sources.

A plugin is code that somebody chose to run, by naming its file or by installing the package.
Nothing that is received from a link or read from a checkpoint loads one. A file is run once in a
process; torch is not imported before its code asks for it.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import importlib.machinery
import importlib.util
import os
import sys
import traceback
from collections.abc import Iterator, Sequence
from importlib import metadata
from pathlib import Path

from thinwire.utils import foreign_code, spec
from thinwire.utils.config_folder import find_config_folder
from thinwire.utils.console.errors import ConfigError
from thinwire.utils.console.words import printable

#: Entry points of this group name modules that register them.
GROUP = "thinwire.plugins"


class PluginError(ValueError):
    """A plugin that cannot be run, or registers nothing; the text is one line that names it."""


_registered: dict[Path, list[str]] = {}


def load(file: Path) -> list[str]:
    """Run a plugin file, unless it has been; returns the names that it registers.

    Raises PluginError, with the line of the file where there is one.
    """
    if foreign_code.is_refused():
        raise PluginError(foreign_code.format_refusal(f"the plugin {file}"))
    try:
        path = file.resolve()
    except (OSError, ValueError, RuntimeError) as error:  # too long, a NUL character, a loop
        raise PluginError(f"can't read the plugin {file}: {error}") from None
    if path not in _registered:
        found = _list_imported_names(path) or _run(path, file)
        if not found and not list_sources(file):
            raise PluginError(
                f"{file} registers nothing: put @tw.register_codec, or _scheme, _exchange, "
                "_optimizer or _source, with a name, before a class, or call tw.register_adapter"
            )
        _registered[path] = found
    return _registered[path]


def load_all(files: Sequence[str], quiet: bool = False) -> list[str]:
    """Load the plugins of installed packages, then ``files``, and return what these register.

    A package that fails to load gives a warning on stderr, unless ``quiet``. Raises ConfigError for
    a file that does.
    """
    for line in load_installed():
        if not quiet:
            print(f"thinwire: warning: {printable(line)}", file=sys.stderr)
    names: list[str] = []
    for file in files:
        try:
            names += load(Path(file))
        except PluginError as error:
            raise ConfigError(str(error)) from None
    return list(dict.fromkeys(names))


def allow(run_id: str, files: Sequence[str]) -> None:
    """Remember that this user trains a run with these plugins, which later commands may then load.

    Nothing in a run folder could prove that, since a stranger may have written all of it.
    """
    for file in files:
        with contextlib.suppress(OSError):  # Later commands then ask for --plugin.
            find_config_folder().mkdir(0o700, parents=True, exist_ok=True)
            mark = _locate_mark(run_id, file)
            mark.parent.mkdir(exist_ok=True)
            mark.touch()


def is_allowed(run_id: str, file: str) -> bool:
    """Return whether ``allow`` has been called for this plugin of a run."""
    return os.path.exists(_locate_mark(run_id, file))  # noqa: PTH110  Path raises some errors.


def _locate_mark(run_id: str, file: str) -> Path:
    name = hashlib.sha256(ascii((run_id, str(Path(file).absolute()))).encode()).hexdigest()
    return find_config_folder() / "allowed-plugins" / name


def list_sources(file: Path) -> list[str]:
    """The names of the sources and adapters that a plugin file which has been run registers."""
    return [one for name in _find_modules(file.resolve()) for one in spec.list_noted(name)]


def load_installed() -> list[str]:
    """Import the modules that installed packages name; returns a line on each that fails."""
    lines = []
    for entry in _find_entry_points(tuple(sys.path)):
        try:
            entry.load()
        except (Exception, SystemExit) as error:  # noqa: BLE001  whatever somebody's package does
            lines.append(
                f"plugin '{entry.name}' ({entry.value}) is not loaded: {_format_error(error)}"
            )
    return lines


@functools.cache
def _find_entry_points(search_path: tuple[str, ...]) -> metadata.EntryPoints:
    """Search once for each value of ``sys.path``, since that reads a file of every package."""
    return metadata.entry_points(group=GROUP)


def hash_plugins(files: Sequence[str]) -> bytes:
    """32 bytes that two machines with the same plugins have in common, wherever the files lie."""
    total = hashlib.sha256()
    for file in files:
        total.update(hashlib.sha256(Path(file).read_bytes()).digest())
    return total.digest()


def _list_imported_names(path: Path) -> list[str]:
    """What a module that was imported from ``path`` otherwise, as by an entry point, registers."""
    return next((spec.list_names(name) for name in _find_modules(path)), [])


def _find_modules(path: Path) -> Iterator[str]:
    """The names of the modules that were run from ``path``."""
    for name, module in list(sys.modules.items()):
        if getattr(module, "__file__", None) == str(path):
            yield name


def _make_module_name(path: Path) -> str:
    where = hashlib.sha256(str(path).encode(errors="surrogateescape")).hexdigest()[:8]
    return f"thinwire_plugin_{path.stem}_{where}"


def _run(path: Path, shown: Path) -> list[str]:
    """Run the file as a module of its own; returns the names that it registers."""
    name = _make_module_name(path)
    loader = importlib.machinery.SourceFileLoader(name, str(path))
    made = importlib.util.spec_from_loader(name, loader)
    assert made is not None
    module = importlib.util.module_from_spec(made)
    sys.modules[name] = module  # dataclasses look their module up
    try:
        loader.get_code(name)  # what cannot be read or parsed is told before torch is imported
        import thinwire.optim  # noqa: F401  so that what is built in is not taken for new

        before = spec.registered()
        loader.exec_module(module)
    except BaseException as error:
        del sys.modules[name]
        if isinstance(error, Exception | SystemExit):
            raise PluginError(_describe_failure(error, path, shown)) from error
        raise
    now = spec.registered()
    return sorted(one for one in now if now[one] is not before.get(one))


def _describe_failure(error: BaseException, path: Path, shown: Path) -> str:
    """One line on what running ``path`` has come to."""
    if isinstance(error, SyntaxError) and error.filename == str(path):
        return f"{shown}:{error.lineno or 1}: {type(error).__name__}: {error.msg}"
    lines = [
        frame.lineno
        for frame in traceback.extract_tb(error.__traceback__)
        if frame.filename == str(path)
    ]
    if lines:
        return f"{shown}:{lines[-1]}: {_format_error(error)}"
    if isinstance(error, OSError):
        return f"can't read the plugin {shown}: {error.strerror}"
    return f"{shown}: {_format_error(error)}"


def _format_error(error: BaseException) -> str:
    return " ".join(f"{type(error).__name__}: {error}".split())

"""The files that a run reads: listed on the starting machine, compared or fetched on the others."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import xxhash
from rich.console import Console

from thinwire.console.bar import Bar, tracked
from thinwire.console.screen import say
from thinwire.data import hub
from thinwire.data.files import data_files, matching
from thinwire.data.places import slashed
from thinwire.train.joining.conversation import Conversation, below
from thinwire.train.settings.config import Config, ConfigError

_OF_MODELS = (".json", ".safetensors", ".txt", ".model", ".jinja")
RECEIVED = Path("thinwire-received")


class Source(NamedTuple):
    """What a ``setting`` names by ``text``, before a ``suffix``.

    ``roots``: the files and folders that this stands for, each with size and digest of the files
    below it, "." being itself. ``is_id``: it is on a hub. ``is_sent``: others may fetch it.
    ``relative``: the text as seen from the working folder, since a resumed run has absolute paths.
    ``patterns``: its parts between commas, with ``~`` spelled out. All paths have slashes, also
    those of Windows.
    """

    setting: str
    text: str
    suffix: str
    roots: dict[str, dict[str, list[Any]]]
    is_id: bool
    is_sent: bool
    relative: str
    patterns: list[str]


def sources(
    config: Config, script: str | None, sent: Collection[str], screen: Console
) -> list[Source]:
    """List all inputs; code is always sent, ``data`` and ``model`` if they are in ``sent``."""
    named = [("script", script, ""), *(("plugin", file, "") for file in config.plugin)]
    named += [("model.path", config.model.path, ""), ("data.path", config.data.path, "")]
    named += [("data.validation", config.data.validation_path, "")]
    named += [("data.mix", p, f":{w}") for p, w in config.data.weights.items() if config.data.mix]
    found = []
    for setting, text, suffix in named:
        if text is not None:
            is_sent = setting.partition(".")[0] in (*sent, "script", "plugin")
            is_id = not _roots(text)
            roots = _roots(text) or _of_hub(setting, text, is_sent)
            listed = {r.as_posix(): _listing(r, setting == "model.path", screen) for r in roots}
            text = slashed(text)
            spellings = text.removeprefix(f"{Path.cwd().as_posix()}/"), _patterns(text)
            is_sent &= bool(roots)
            found.append(Source(setting, text, suffix, listed, is_id, is_sent, *spellings))
    return found


def _roots(text: str) -> list[Path]:
    if (whole := Path(text).expanduser()).exists():
        return [whole]
    matches = [*map(matching, _patterns(text))]
    return [path for paths in matches for path in paths] if all(matches) else []


def _patterns(text: str) -> list[str]:
    return [Path(part.strip()).expanduser().as_posix() for part in text.split(",") if part.strip()]


def _of_hub(setting: str, text: str, is_sent: bool) -> list[Path]:
    from thinwire.models.files import Files

    if setting != "model.path":
        return [*hub.fetch(text).values()] if is_sent and hub.is_id(text) else []
    for name in {*Files(text).weights().values()} if is_sent else ():
        Files(text).need(name)
    return [Files(text).need("config.json").parent]


def _listing(root: Path, is_model: bool, screen: Console) -> dict[str, list[Any]]:
    files = [p for p in root.iterdir() if p.suffix in _OF_MODELS] if is_model else data_files(root)
    shown = tracked(f"reading {root.name}", sorted(files), len(files), screen)
    return {p.relative_to(root).as_posix(): mark for p in shown if (mark := fingerprint(p))}


def fingerprint(path: Path) -> list[Any] | None:
    """Return size and digest of a file; None if there is none."""
    if not path.is_file():
        return None
    with path.open("rb") as file:
        return [path.stat().st_size, hashlib.file_digest(file, xxhash.xxh3_128).hexdigest()]


def offered(all_sources: list[Source]) -> dict[str, Path]:
    """Return the files that others may fetch."""
    roots = (item for source in all_sources if source.is_sent for item in source.roots.items())
    return {f"{root}/{name}": Path(root, name) for root, files in roots for name in files}


async def localized(
    all_sources: list[Source], own: Mapping[str, Any], starter: Conversation, screen: Console
) -> dict[str, Any]:
    """Return the settings that name the same files here, where ``own`` ones say or fetched; raises
    ConfigError with the first difference."""
    values: dict[str, Any] = {}
    for source in all_sources:
        text = own.get(source.setting, source.text)
        if source.is_id and text == source.text and not source.is_sent:
            continue  # the ranks fetch it, and compare then
        problem = _difference(source, text)
        if problem and source.setting not in own and source.relative != text:
            text, problem = source.relative, _difference(source, source.relative)
        if problem:
            if not source.is_sent or source.setting in own:
                moved = f", or name it with --{source.setting}" * (source.setting != "data.mix")
                raise ConfigError(
                    f"{problem}; copy it from the starting machine{moved}, or start there with "
                    f"--send {source.setting.partition('.')[0]}"
                )
            text = await _fetched(source, starter, screen)
        is_list = source.setting in ("plugin", "data.mix")
        values[source.setting] = (
            [*values.get(source.setting, ()), text + source.suffix] if is_list else text
        )
    return values


def _difference(source: Source, text: str) -> str | None:
    if not (here := _roots(text)):
        return f"there is no {text} here"
    if source.roots and len(here) != len(source.roots):
        return f"{text} stands for {len(here)} files here, not {len(source.roots)}"
    for root, files in zip(here, source.roots.values(), strict=False):
        for name, expected in files.items():
            if (found := fingerprint(below(root, name))) != expected:
                return f"{root / name} {'differs' if found else 'is missing'} here"
        for path in data_files(root) if source.setting != "model.path" else ():
            if path.relative_to(root).as_posix() not in files:
                return f"{path} is here, but not on the starting machine"
    return None


async def _fetched(source: Source, starter: Conversation, screen: Console) -> str:
    """Fetch what an earlier call has not; returns the text that names it."""
    # not by the whole paths, which a resumed run spells otherwise
    content = [(Path(root).name, files) for root, files in source.roots.items()]
    folder = RECEIVED / xxhash.xxh3_64_hexdigest(repr(content).encode())
    places, lacking, total = [], {}, 0
    for root, files in source.roots.items():
        parts = _downwards(root)
        places.append(below(folder, "/".join(parts[-1:] if len(source.roots) == 1 else parts)))
        for name, expected in files.items():
            if fingerprint(path := below(places[-1], name)) != expected:
                lacking[f"{root}/{name}"], total = path, total + expected[0]
    try:
        with Bar(f"fetching {Path(source.text).name}", total, screen) as bar:
            await starter.fetch(lacking, bar.advance)
    except OSError as error:
        raise ConfigError(
            f"can't fetch {source.text} into {RECEIVED.absolute()}: {error}"
        ) from None
    say(screen, f"thinwire: {source.setting} {Path(source.text).name} is in {folder}", whole=True)
    if len(places) > 1 and not source.is_id:  # a list of the names would break at their commas
        places = [below(folder, "/".join(_downwards(pattern))) for pattern in source.patterns]
    return ",".join(map(str, places))


def _downwards(path: str) -> list[str]:
    return [part for part in Path(path).parts if part not in (Path(path).anchor, "..")]

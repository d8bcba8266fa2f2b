"""The files that a run reads: listed on the starting machine, compared or fetched on the others."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import xxhash
from rich.console import Console

from thinwire.console.bar import tracked
from thinwire.console.screen import say
from thinwire.data import cards, hub
from thinwire.data.files import Entry, data_files, entries, matching
from thinwire.data.places import slashed
from thinwire.launch.conversation import Conversation, below
from thinwire.launch.receiving import Expected, receive
from thinwire.launch.script import code
from thinwire.settings.config import Config, ConfigError

#: The endings of a model's configuration, its weights, and the files of its tokenizer.
_OF_MODELS: tuple[str, ...] = (".json", ".safetensors", ".txt", ".model", ".jinja")
_OF_MODELS += (".spm", ".codes", ".bpe", ".vocab", ".tiktoken", ".tokenizer")
RECEIVED = Path("thinwire-received")


class Source(NamedTuple):
    """What a ``setting`` names by ``text``, before a ``suffix``.

    ``roots``: the files and folders that this stands for, each with size and digest of the files
    below it, "." being itself. ``is_id``: it is on a hub. ``is_sent``: others may fetch it.
    ``relative``: the text as seen from the working folder, since a resumed run has absolute paths.
    ``patterns``: its parts between commas, with ``~`` spelled out. All paths have slashes, also
    those of Windows. A data path with splits or ids in it is a source for each of its entries:
    ``entry`` is the number of this one, and ``split`` is its ``/CONFIG#SPLIT``. ``sent_split``
    takes the place of that behind a fetched copy. ``by_stage``: it is a model whose weights are
    sent stage by stage, instead of its safetensors files.
    """

    setting: str
    text: str
    suffix: str
    roots: dict[str, dict[str, list[Any]]]
    is_id: bool
    is_sent: bool
    relative: str
    patterns: list[str]
    entry: int | None = None
    split: str = ""
    sent_split: str = ""
    by_stage: bool = False

    def sends(self, name: str) -> bool:
        """Return whether others may fetch one of its files as it is."""
        return self.is_sent and not (self.by_stage and ".safetensors" in name)


def sources(
    config: Config, script: str | None, sent: Collection[str], screen: Console
) -> list[Source]:
    """List all inputs. Scripts and plugins are always sent, the others if they are in ``sent``."""
    found = [_code(Path(script))] if script and "code" in sent else []
    named = [("script", None if found else script, "")]
    named += [("plugin", file, "") for file in config.plugin]
    named += [("model.path", config.model.path, ""), ("data.path", config.data.path, "")]
    named += [("data.validation", config.data.validation_path, "")]
    named += [("data.mix", p, f":{w}") for p, w in config.data.weights.items() if config.data.mix]
    for setting, path, suffix in named:
        if path is None or (config.data.own and setting.startswith("data.")):
            continue
        some = entries(path, config.data.rules) if setting.startswith("data.") else []
        are_apart = any(one.suffix or hub.is_id(one.place) for one in some)
        for number, one in enumerate(some) if are_apart else [(None, Entry(path))]:
            is_sent = setting.partition(".")[0] in (*sent, "script", "plugin")
            files = Entry(config.model.source) if setting == "model.path" else one
            listed, sent_split = _listings(setting, files, is_sent, config.data.rules, screen)
            text, here = slashed(one.place), f"{Path.cwd().as_posix()}/"
            relative = ",".join(part.removeprefix(here) for part in text.split(","))
            facts = not _roots(one.place), is_sent and bool(listed), relative, _patterns(text)
            found.append(
                Source(setting, text, suffix, listed, *facts, number, one.suffix, sent_split)
            )
    return found


def _code(script: Path) -> Source:
    typed, folder = script.parent.as_posix(), (script := script.absolute()).parent
    files = {p.relative_to(folder).as_posix(): fingerprint(p) or [] for p in code.files_of(script)}
    return Source("code", folder.as_posix(), "", {folder.as_posix(): files}, False, True, typed, [])


def _listings(
    setting: str, entry: Entry, is_sent: bool, rules: int, screen: Console
) -> tuple[dict[str, dict[str, list[Any]]], str]:
    """Return the files of an entry by their roots, and what makes a copy of them the same data."""
    roots, is_model = _roots(entry.place), setting == "model.path"
    if not roots and is_model:
        roots = _of_hub(entry.place, is_sent)
    elif not roots and is_sent and hub.is_id(entry.place):
        fetched = hub.fetch(entry.place, entry.spec, setting == "data.validation", rules)
        roots = [fetched.folder / file for file in fetched.files]
        if rules >= 3 and (fetched.splits is not None or len(roots) > 1):
            names = [*fetched.files, *([] if fetched.splits is None else [cards.CARD])]
            shown = tracked(f"reading {fetched.name}", names, len(names), screen)
            marks = {name: mark for name in shown if (mark := fingerprint(fetched.folder / name))}
            config = fetched.config or (None if cards.declares(fetched.folder) else cards.DEFAULT)
            if fetched.splits is None:
                config = "**/*" if entry.spec else None
            return {fetched.folder.as_posix(): marks}, entry._replace(config=config).suffix
    return {root.as_posix(): _listing(root, is_model, screen) for root in roots}, entry.suffix


def _roots(text: str) -> list[Path]:
    if (whole := Path(text).expanduser()).exists():
        return [whole]
    matches = [*map(matching, _patterns(text))]
    return [path for paths in matches for path in paths] if all(matches) else []


def _patterns(text: str) -> list[str]:
    return [Path(part.strip()).expanduser().as_posix() for part in text.split(",") if part.strip()]


def _of_hub(text: str, is_sent: bool) -> list[Path]:
    from thinwire.models.files import Files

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
    return {
        f"{root}/{name}": Path(root, name)
        for source in all_sources
        for root, files in source.roots.items()
        for name in filter(source.sends, files)
    }


async def localized(
    all_sources: list[Source], own: Mapping[str, Any], starter: Conversation, screen: Console
) -> dict[str, Any]:
    """Return the settings that name the same files here, where ``own`` ones say or fetched; raises
    ConfigError with the first difference."""
    values: dict[str, Any] = {}
    for source in all_sources:
        text = await _localized(source, own, starter, screen)
        if source.setting in ("plugin", "data.mix"):
            paths = values.setdefault(source.setting, [])
            before = f"{paths.pop().removesuffix(source.suffix)}," if source.entry else ""
            paths.append(before + text + source.suffix)
        else:
            values[source.setting] = f"{values[source.setting]},{text}" if source.entry else text
    return values


async def _localized(
    source: Source, own: Mapping[str, Any], starter: Conversation, screen: Console
) -> str:
    """Return the text that names the files of a source here."""
    text, split = own.get(source.setting, source.text), source.split
    if source.setting in own and source.entry is not None:
        if len(given := entries(text)) <= source.entry:
            raise ConfigError(f"--{source.setting} {text} lacks an entry for {source.text}")
        text, split = given[source.entry].place, given[source.entry].suffix or split
    if source.is_id and text == source.text and not source.is_sent:
        return f"{text}{split}"  # the ranks fetch it, and compare then
    problem = _difference(source, text)
    if problem and source.setting not in own and source.relative != text:
        text, problem = source.relative, _difference(source, source.relative)
    if not problem:
        return f"{text}{split}"
    if not source.is_sent or source.setting in own:
        moved = f", or name it with --{source.setting}" * (source.setting != "data.mix")
        raise ConfigError(
            f"{problem}; copy it from the starting machine{moved}, or start there with "
            f"--send {source.setting.partition('.')[0]}"
        )
    return await _fetched(source, starter, screen) + source.sent_split


def _difference(source: Source, text: str) -> str | None:
    if not (here := _roots(text)):
        return f"there is no {text} here"
    if source.roots and len(here) != len(source.roots):
        return f"{text} stands for {len(here)} files here, not {len(source.roots)}"
    for root, files in zip(here, source.roots.values(), strict=False):
        for name, expected in files.items():
            if (found := fingerprint(below(root, name))) != expected:
                return f"{root / name} {'differs' if found else 'is missing'} here"
        for path in data_files(root) if source.setting not in ("model.path", "code") else ():
            if path.relative_to(root).as_posix() not in files:
                return f"{path} is here, but not on the starting machine"
    return None


def _folder(source: Source) -> Path:
    # not by the whole paths, which a resumed run spells otherwise
    content = [(Path(root).name, files) for root, files in source.roots.items()]
    if source.by_stage:  # nor by the tokenizer's files, of which the hub's cache gains more
        ((_, files),) = content
        content = [("", {n: files[n] for n in files if n == "config.json" or not source.sends(n)})]
    return RECEIVED / xxhash.xxh3_64_hexdigest(repr(content).encode())


def stage_folder(all_sources: list[Source], model: str | None) -> Path | None:
    """Return the folder of the localized ``model`` if this machine's stages are to be fetched."""
    folders = (_folder(source) for source in all_sources if source.by_stage)
    return Path(model) if model and Path(model).parent in folders else None


async def _fetched(source: Source, starter: Conversation, screen: Console) -> str:
    """Fetch what an earlier call has not; returns the text that names it."""
    folder, places, wanted = _folder(source), [], {}
    for root, files in source.roots.items():
        parts = _downwards(root)
        places.append(below(folder, "/".join(parts[-1:] if len(source.roots) == 1 else parts)))
        for name in filter(source.sends, files):
            wanted[f"{root}/{name}"] = Expected(below(places[-1], name), *files[name])
    await receive(Path(source.text).name, wanted, folder, starter, screen)
    say(screen, f"thinwire: {source.setting} {Path(source.text).name} is in {folder}", whole=True)
    if len(places) > 1 and not source.is_id:  # a list of the names would break at their commas
        places = [below(folder, "/".join(_downwards(pattern))) for pattern in source.patterns]
    return ",".join(map(str, places))


def _downwards(path: str) -> list[str]:
    return [part for part in Path(path).parts if part not in (Path(path).anchor, "..")]

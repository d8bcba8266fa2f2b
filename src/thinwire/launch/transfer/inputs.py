"""The files that a run reads: listed on the starting machine, compared or fetched on the others."""

from __future__ import annotations

import asyncio
import bisect
import contextlib
import os
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import xxhash
from rich.console import Console

from thinwire.config import by_name, plugins
from thinwire.config.config import Config, ConfigError
from thinwire.data import cards, hub
from thinwire.data.files import Entry, data_files, entries, matching
from thinwire.data.places import slashed
from thinwire.data.rules import switches
from thinwire.launch.local import processes
from thinwire.launch.protocol.conversation import Conversation, below
from thinwire.launch.script import code, entry_point
from thinwire.launch.transfer.receiving import Expected, receive
from thinwire.utils.console.bar import Bar
from thinwire.utils.console.screen import _log
from thinwire.utils.console.words import counted, printable
from thinwire.utils.digest_cache import CachedDigest
from thinwire.utils.units import bytes_text

_NAMED = 3  # files that are named before they are sent
_BLOCK = 1 << 20  # bytes that are hashed between two turns of the event loop
RECEIVED = Path("thinwire-received")


class Source(NamedTuple):
    """An input of a run, such as its model or a data set. All paths have slashes, also on Windows.

    Attributes:
        setting: The setting that names the input.
        text: The path, list, pattern or id that the setting gives.
        suffix: The ``:WEIGHT`` that follows the text in ``data.mix``.
        roots: The files and folders that the text stands for. Each maps the names of the files
            below it that the run reads to their size and digest. The name "." is the root itself.
        is_id: Whether the input is on the Hugging Face Hub.
        is_sent: Whether other machines may fetch it.
        relative: The text as seen from the working folder, since a resumed run has absolute paths.
        patterns: The parts of a list or a pattern that match a root, with ``~`` spelled out.
        entry: The number of this entry in a data path with splits or ids. Such a path has a source
            for each of its entries.
        split: The entry's ``/CONFIG#SPLIT``.
        sent_split: The split that replaces ``split`` behind a fetched copy.
        by_stage: Whether the input is a model whose weights are sent stage by stage, instead of
            its safetensors files.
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
    config: Config,
    script: str | None,
    sent: Collection[str],
    screen: Console,
    shared: Path | None = None,
    has_data: bool = True,
) -> list[Source]:
    """List all inputs. Scripts and plugins are always sent, the others if they are in ``sent``.

    ``shared`` is the folder in which the data may have been read already.
    """
    found = []
    # Each of these has a setting, its path and the suffix that follows the path.
    named: list[tuple[str, str | None, str]] = []
    data: list[tuple[str, str | None, str]] = []
    is_file = script is not None and entry_point.is_file(script)
    if script and "code" in sent:
        # The code of a module or a command is that in the working folder.
        found.append(_code(Path(script if is_file else "__main__.py"), sent))
    elif is_file:
        named.append(("script", script, ""))
    named += [("plugin", file, "") for file in config.plugin]
    if not script:  # A script reads its own model and data.
        named.append(("model.path", config.model.path, ""))
    if has_data and not (script or config.data.own):
        data.append(("data.path", config.data.path, ""))
        data.append(("data.validation", config.data.validation_path, ""))
        weights = config.data.weights
        if config.data.mix:
            data += [("data.mix", path, f":{weight}") for path, weight in weights.items()]
    paths = [path for _, path, _ in data if path is not None]
    if all(map(os.path.isfile, paths)):  # A file that is named alone is read, or refused.
        read = sorted(map(_absolute, paths))
    else:
        read = _files_read(config, shared)
    for setting, path, suffix in named + data:
        if path is None:
            continue
        is_sent = setting.partition(".")[0] in (*sent, "script", "plugin")
        for number, entry in _numbered_entries(setting, path, config):
            files = Entry(config.model.source) if setting == "model.path" else entry
            listed, sent_split = _listings(setting, files, is_sent, config.data.rules, read, screen)
            text = slashed(entry.place)
            source = Source(
                setting,
                text,
                suffix,
                roots=listed,
                is_id=not _roots(entry.place),
                is_sent=is_sent and bool(listed),
                relative=_relative(text),
                patterns=_used_patterns(text, listed),
                entry=number,
                split=entry.suffix,
                sent_split=sent_split,
            )
            found.append(source)
    return found


def _numbered_entries(setting: str, path: str, config: Config) -> list[tuple[int | None, Entry]]:
    """Return the entries of a data path with splits or ids, or else the path without a number."""
    if setting.startswith("data."):
        found = entries(path, config.data.rules)
        if any(entry.suffix or hub.is_id(entry.place) for entry in found):
            return [*enumerate(found)]
    return [(None, Entry(path))]


def _relative(text: str) -> str:
    """Return a list of paths in which those below the working folder are relative to it."""
    working_folder = f"{Path.cwd().as_posix()}/"
    return ",".join(part.removeprefix(working_folder) for part in text.split(","))


def _code(script: Path, sent: Collection[str]) -> Source:
    """Return the source for the folder of a script, which ``--send code`` sends."""
    typed_folder = script.parent.as_posix()
    script = script.absolute()
    folder = script.parent
    if folder.resolve().is_relative_to(Path.cwd()):
        typed_folder = folder.resolve().relative_to(Path.cwd()).as_posix()
    asked = [Path(word) for word in sent if word not in ("code", "data", "model")]
    paths = code.files_of(script, asked)
    files = {p.relative_to(folder).as_posix(): fingerprint(p) or [] for p in paths}
    return Source(
        "code",
        folder.as_posix(),
        suffix="",
        roots={folder.as_posix(): files},
        is_id=False,
        is_sent=True,
        relative=typed_folder,
        patterns=[],
    )


def _files_read(config: Config, shared: Path | None = None) -> list[str]:
    """Return the sorted absolute paths of the data files that a run reads."""
    from thinwire.tasks.sources import files_read

    return sorted({*map(_absolute, files_read(config, shared))})


def _absolute(path: str | Path) -> str:
    """Return a path without ``..``. Links stay, since a file is sent by the name it is read by."""
    return slashed(os.path.abspath(path))  # noqa: PTH100


def _among(read: list[str], root: Path) -> list[str]:
    """Return the names below ``root`` of the sorted files that are ``read``, "." being itself."""
    is_folder = root.is_dir()
    start = _absolute(root).rstrip("/") + "/" if is_folder else _absolute(root)
    first = bisect.bisect_left(read, start)
    if not is_folder:
        return ["."] if read[first : first + 1] == [start] else []
    end = bisect.bisect_right(read, start, first, key=lambda path: path[: len(start)])
    return [path.removeprefix(start) for path in read[first:end]]


def _listings(
    setting: str, entry: Entry, is_sent: bool, rules: int, read: list[str], screen: Console
) -> tuple[dict[str, dict[str, list[Any]]], str]:
    """Return the files of an entry by their roots, and the split that selects it in a copy."""
    roots = _roots(entry.place)
    split = entry.suffix
    if setting == "model.path":
        names = {root: _of_model(root) for root in roots or _of_hub(entry.place, is_sent)}
    elif not setting.startswith("data."):
        names = {root: _of_plugin(root) for root in roots}
    else:
        if not roots and is_sent and hub.is_id(entry.place):
            fetched = hub.fetch(entry.place, entry.spec, setting == "data.validation", rules)
            roots = [fetched.folder / file for file in fetched.files]
            if switches(rules).reads_cards and (fetched.splits is not None or len(roots) > 1):
                roots = [fetched.folder]
                config = fetched.config or None
                if config is None and not cards.declares(fetched.folder):
                    config = cards.DEFAULT
                if fetched.splits is None:
                    config = "**/*" if entry.spec else None
                split = entry._replace(config=config).suffix
                # Another entry may read other files of the same folder in the cache.
                own = [*fetched.files]
                if fetched.splits is not None:
                    own.append(cards.CARD)
                read = sorted({*read} & {_absolute(fetched.folder / name) for name in own})
        names = {root: _among(read, root) for root in roots}
    listings = {
        root.as_posix(): _listing(root, files, screen) for root, files in names.items() if files
    }
    return listings, split


def _roots(text: str) -> list[Path]:
    """Return the paths that ``text`` stands for, or none if one of its parts matches nothing."""
    whole = Path(text).expanduser()
    if whole.exists():
        return [whole]
    matches = [*map(matching, _patterns(text))]
    return [path for paths in matches for path in paths] if all(matches) else []


def _patterns(text: str) -> list[str]:
    return [Path(part.strip()).expanduser().as_posix() for part in text.split(",") if part.strip()]


def _used_patterns(text: str, roots: Collection[str]) -> list[str]:
    """Return the parts of a list or a pattern that match one of ``roots``; a path has none."""
    if os.path.exists(Path(text).expanduser()):  # noqa: PTH110  a long list is no name of a file
        return []
    return [one for one in _patterns(text) if any(p.as_posix() in roots for p in matching(one))]


def _of_hub(text: str, is_sent: bool) -> list[Path]:
    """Return the cached folder of a model on the Hub, with its weights if they are to be sent."""
    from thinwire.models.files import Files, NoWeights

    files = Files(text)
    folder = files.need("config.json").parent
    files.check_access()
    if is_sent:
        with contextlib.suppress(NoWeights):  # That is reported after the memory verdict.
            shards = sorted({*files.weights().values()})
            files.check_access_and_room(shards)
            for name in shards:
                files.need(name)
    return [folder]


def _of_model(folder: Path) -> list[str]:
    """Return the files that load a model, its tokenizer and its processor."""
    from thinwire.models.files import INDEX, Files
    from thinwire.tasks.pretrained.base_files import INPUTS, is_among

    names = (p.relative_to(folder).as_posix() for p in (*folder.glob("*"), *folder.glob("*/*")))
    found = {"config.json", INDEX, *(name for name in names if is_among(name, INPUTS))}
    with contextlib.suppress(ValueError):  # Hugging Face's cache may not have the weights yet.
        found.update(Files(folder).weights().values())
    return sorted(name for name in found if not name.startswith("."))


def _of_plugin(root: Path) -> list[str]:
    return [path.relative_to(root).as_posix() for path in data_files(root)]


def _listing(root: Path, names: list[str], screen: Console) -> dict[str, list[Any]]:
    with Bar(f"reading {root.name}", _bytes_of(root / name for name in names), screen) as bar:
        return {name: mark for name in names if (mark := fingerprint(root / name, bar))}


def _bytes_of(paths: Iterable[Path]) -> int:
    return sum(path.stat().st_size for path in paths if path.is_file())


def fingerprint(path: Path, bar: Bar | None = None) -> list[Any] | None:
    """Return the size and the digest of a file, or None if there is no such file.

    The digest of a large file is cached. ``bar`` advances by the file's bytes.
    """
    if not path.is_file():
        return None
    *_, digest = _hashing(path, bar or Bar("", 0))
    return [path.stat().st_size, digest]


def _hashing(path: Path, bar: Bar) -> Iterator[str | None]:
    """Yield None after each block of a file that has been read, and in the end its digest."""
    cached = CachedDigest("file", [path])
    known = cached.get()
    if known is not None:
        bar.advance(cached.size)
        yield known
        return
    digest = xxhash.xxh3_128()
    with path.open("rb") as file:
        while block := file.read(_BLOCK):
            digest.update(block)
            bar.advance(len(block))
            yield None
    cached.put(digest.hexdigest())
    yield digest.hexdigest()


def offered(all_sources: list[Source]) -> dict[str, Path]:
    """Return the files that others may fetch."""
    return {
        f"{root}/{name}": Path(root, name)
        for source in all_sources
        for root, files in source.roots.items()
        for name in filter(source.sends, files)
    }


def _announcements(all_sources: list[Source], is_brief: bool = False) -> Iterator[str]:
    """Yield a line for each of code, data and model of which others may fetch something."""
    kinds: dict[str, dict[str, int]] = {"code": {}, "data": {}, "model": {}}
    for source in all_sources:
        if not source.is_sent:
            continue
        # Scripts and plugins count as code.
        sizes = kinds.get(source.setting.partition(".")[0], kinds["code"])
        for root, files in source.roots.items():
            sizes.update({_absolute(Path(root, name)): size for name, (size, _) in files.items()})
    for kind, sizes in kinds.items():
        if not sizes:
            continue
        # Unlike commonpath, this takes paths on different drives.
        folder = os.path.commonprefix([*sizes]).rpartition("/")[0]  # noqa: RUF071
        names = [path.removeprefix(f"{folder}/") for path in [*sizes][:_NAMED]]
        if len(sizes) > _NAMED:
            names.append("…")
        amount = f"{counted(len(sizes), 'file')}, {bytes_text(sum(sizes.values()))}"
        line = f"{kind} to send: {amount} ({printable(', '.join(names))})"
        if kind == "model" and any(source.by_stage for source in all_sources):
            line += "; each machine gets only the weights of its stages"
            if is_brief:
                line = f"model to send: each machine's part of {amount}"
        yield line


async def localized(
    all_sources: list[Source],
    own: Mapping[str, Any],
    starter: Conversation,
    screen: Console,
    settings: Mapping[str, Any] | None = None,
) -> dict[str, Any]:
    """Return the settings that name the run's inputs on this machine, after fetching any needed.

    Args:
        all_sources: The inputs as the starting machine has listed them.
        own: The settings that were given on this machine, which may name other places.
        starter: The conversation with the starting machine.
        screen: The console for progress and notes.
        settings: The run's settings, which decide whether further files here would be read.

    Raises:
        ConfigError: An input differs here and can't be fetched. It names the first difference.
    """
    places = [await _localized(source, own, starter, screen) for source in all_sources]
    unknown = [
        await _unknown(source, place, screen)
        for source, (place, _) in zip(all_sources, places, strict=True)
    ]
    if any(unknown):
        values = {**(settings or {}), **own, **_values(all_sources, places)}
        read, fault = _read_here(values)
        for number, source in enumerate(all_sources):
            # If the data can't be read here, any further file may be the cause.
            extra = [path for path in unknown[number] if fault or _absolute(path) in read]
            if extra:
                problem = fault or f"{extra[0]} is here, but not on the starting machine"
                places[number] = await _replaced(source, problem, own, starter, screen)
    return _values(all_sources, places)


def _values(all_sources: list[Source], places: list[tuple[str, str]]) -> dict[str, Any]:
    """Return the settings for the place and the split that each source has here."""
    paths: dict[str, list[tuple[list[str], str]]] = {}
    for source, (place, split) in zip(all_sources, places, strict=True):
        if not source.entry:  # Later entries continue the path that entry 0 has begun.
            paths.setdefault(source.setting, []).append(([], source.suffix))
        if place:
            parts, _ = paths[source.setting][-1]
            parts.append(place + split)
    values: dict[str, Any] = {}
    for setting, some in paths.items():
        texts = [",".join(parts) + suffix for parts, suffix in some]
        values[setting] = texts if setting in ("plugin", "data.mix") else texts[0]
    return values


async def _localized(
    source: Source, own: Mapping[str, Any], starter: Conversation, screen: Console
) -> tuple[str, str]:
    """Return the place that has the files of a source here, and the split that follows it."""
    text = own.get(source.setting, source.text)
    split = source.split
    if not (source.roots or source.is_id):
        return "", ""  # The run reads nothing of this entry.
    if source.setting in own and source.entry is not None:
        given = entries(text)
        if len(given) <= source.entry:
            raise ConfigError(f"--{source.setting} {text} lacks an entry for {source.text}")
        text = given[source.entry].place
        split = given[source.entry].suffix or split
    if source.is_id and text == source.text and not source.is_sent:
        return text, split  # The ranks download it, and compare it then.
    problem = await _difference(source, text, screen)
    if problem and source.setting not in own and source.relative != text:
        text = source.relative
        problem = await _difference(source, text, screen)
    if problem:
        return await _replaced(source, problem, own, starter, screen)
    return text, split


async def _replaced(
    source: Source, problem: str, own: Mapping[str, Any], starter: Conversation, screen: Console
) -> tuple[str, str]:
    """Fetch a source whose files here have a ``problem``, or else raise ConfigError with that."""
    if not source.is_sent or source.setting in own:
        moved = "" if source.setting == "data.mix" else f", or name it with --{source.setting}"
        raise ConfigError(
            f"{problem}; copy it from the starting machine{moved}, or start there with "
            f"--send {source.setting.partition('.')[0]}"
        )
    return await _fetched(source, starter, screen), source.sent_split


async def _paired(
    source: Source, text: str, screen: Console
) -> list[tuple[Path, dict[str, list[Any]]]]:
    """Return the roots here that stand for those of a source, each with its expected files."""
    here = _roots(text)
    spare = len(here) - len(source.roots)  # A pattern may match files that are not read.
    candidates = iter(here)
    pairs = []
    for files in source.roots.values():
        root = next(candidates)
        while spare > 0 and await _first_difference(root, files, screen):
            root = next(candidates)
            spare -= 1
        pairs.append((root, files))
    return pairs


async def _difference(source: Source, text: str, screen: Console) -> str | None:
    """Return how the files that ``text`` names here differ from a source, or None if they don't."""
    here = _roots(text)
    if not here:
        return f"there is no {text} here"
    if len(here) < len(source.roots):
        return f"{text} stands for {len(here)} files here, not {len(source.roots)}"
    for root, files in await _paired(source, text, screen):
        problem = await _first_difference(root, files, screen)
        if problem and len(here) > len(source.roots):
            return f"{text} stands for other files here than on the starting machine"
        if problem:
            return problem
    return None


async def _first_difference(
    root: Path, files: Mapping[str, list[Any]], screen: Console
) -> str | None:
    paths = {name: below(root, name) for name in files}
    with Bar(f"checking {root.name}", _bytes_of(paths.values()), screen) as bar:
        for name, path in paths.items():
            if not path.is_file():
                return f"{root / name} is missing here"
            if [path.stat().st_size, await _digest(path, bar)] != files[name]:
                return f"{root / name} differs here"
    return None


async def _digest(path: Path, bar: Bar) -> str | None:
    """Hash a file while the event loop goes on. A thread would keep this process from forking."""
    for digest in _hashing(path, bar):
        if digest is not None:
            return digest
        await asyncio.sleep(0)
    return None


async def _unknown(source: Source, text: str, screen: Console) -> list[Path]:
    """Return the files that ``text`` stands for here beyond those that the starter reads."""
    is_received = Path(text).is_relative_to(_folder(source))
    if not (source.setting.startswith("data.") and source.roots) or is_received:
        return []
    pairs = await _paired(source, text, screen)
    known = {below(root, name) for root, files in pairs for name in files}
    return [path for root in _roots(text) for path in data_files(root) if path not in known]


def _read_here(values: Mapping[str, Any]) -> tuple[set[str], str | None]:
    """Return the files that a run with these settings reads here, or else why it can't."""

    def read() -> list[str]:
        config = by_name.build(dict(values))
        plugins.load_all(config.plugin, quiet=True)  # They may add formats.
        return _files_read(config)

    try:
        return {*processes.apart(read)}, None
    except ConfigError as error:
        return set(), str(error)


def _folder(source: Source) -> Path:
    """Return the folder for a fetched copy of a source, which is named after its content."""
    # The name does not depend on whole paths, which a resumed run spells otherwise.
    content = [(Path(root).name, files) for root, files in source.roots.items()]
    if source.by_stage:
        # Nor does it depend on the tokenizer's files, of which Hugging Face's cache gains more.
        ((_, files),) = content
        content = [("", {n: files[n] for n in files if n == "config.json" or not source.sends(n)})]
    return RECEIVED / xxhash.xxh3_64_hexdigest(repr(content).encode())


def stage_folder(all_sources: list[Source], model: str | None) -> Path | None:
    """Return the folder of the localized ``model`` if this machine's stages are to be fetched."""
    folders = (_folder(source) for source in all_sources if source.by_stage)
    return Path(model) if model and Path(model).parent in folders else None


async def _fetched(source: Source, starter: Conversation, screen: Console) -> str:
    """Fetch the files of a source that are not here yet, and return the text that names them."""
    folder = _folder(source)
    places = []
    wanted = {}
    is_plain = len(source.roots) == 1 and not source.patterns
    for root, files in source.roots.items():
        parts = _downwards(root)
        place = below(folder, "/".join(parts[-1:] if is_plain else parts))
        places.append(place)
        for name in filter(source.sends, files):
            wanted[f"{root}/{name}"] = Expected(below(place, name), *files[name])
    await receive(Path(source.text).name, wanted, folder, starter, screen)
    _log(screen, f"thinwire: {source.setting} {Path(source.text).name} is in {folder}")
    if source.patterns:  # A list of the matching names would break at a comma in one of them.
        places = [below(folder, "/".join(_downwards(pattern))) for pattern in source.patterns]
    return ",".join(map(str, places))


def _downwards(path: str) -> list[str]:
    """Return the parts of a path without those that could lead out of a folder."""
    return [part for part in Path(path).parts if part not in (Path(path).anchor, "..")]

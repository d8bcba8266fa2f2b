"""The files that a run reads: listed on the starting machine, compared or fetched on the others."""

from __future__ import annotations

import asyncio
import bisect
import contextlib
import dataclasses
import os
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import xxhash
from rich.console import Console

from thinwire.app.config import by_name, plugins
from thinwire.app.config.by_name import KEPT_FILES
from thinwire.app.config.config import Config, ConfigError
from thinwire.app.data import cards, hub
from thinwire.app.data.files import Entry, expand_glob, list_data_files, parse_path, split_list
from thinwire.app.data.places import make_absolute, use_slashes
from thinwire.app.launch.local import processes
from thinwire.app.launch.offer import Source
from thinwire.app.launch.protocol.conversation import RpcEndpoint, safe_join
from thinwire.app.launch.script import code, entry_point
from thinwire.app.launch.transfer.receiving import ExpectedFile, receive_files
from thinwire.app.runs import kept_data
from thinwire.app.runs.kept_samples import SAMPLES
from thinwire.app.runs.stored_settings import BASE_DEFAULTS, is_kept
from thinwire.app.tasks.base import Data
from thinwire.utils import confinement
from thinwire.utils.console.bar import Bar
from thinwire.utils.console.screen import say_detail
from thinwire.utils.console.words import Detail, counted, printable
from thinwire.utils.digest_cache import CachedDigest
from thinwire.utils.units import bytes_text

_MAX_SHOWN = 3  # files that are named before they are sent
_BLOCK = 1 << 20  # bytes that are hashed between two turns of the event loop
RECEIVED = Path("thinwire-received")
#: The ``setting`` of the source that has a run's samples, which replace all its other data.
SAMPLES_SOURCE = "data.samples"
#: A setting, its path, and the suffix that follows the path.
_Named = tuple[str, str | None, str]


def list_sources_with_samples(
    config: Config,
    data: Data,
    sent: Collection[str],
    screen: Console,
    scratch: Path,
    is_held_out: bool = False,
) -> list[Source]:
    """List the inputs of a job that sends its samples, since its files may hold more than these.

    The data's own files are still listed, for a machine that has a copy of them. That is not worth
    it if the job scores only the few samples that a run has held out (``is_held_out``).
    """
    others = [kind for kind in sent if kind != "data"]
    sources = list_sources(config, None, others, screen, scratch, has_data=False)
    kept = kept_data.find_kept(scratch)
    # Without the files as they were, or without its images, a machine would get other samples.
    has_files = kept is None or kept.is_intact() or kept.find_change(config.data) is None
    if has_files and data.images is None and not is_held_out:
        with contextlib.suppress(ConfigError):
            sources += _list_data_sources(config, others, screen, scratch)
    path = _write_samples(config, data, scratch).absolute()
    files = {path.as_posix(): _fingerprint_files(path, ["."], screen)}
    text = path.as_posix()
    return [*sources, Source(SAMPLES_SOURCE, text, "", files, False, True, text, [])]


def _write_samples(config: Config, data: Data, scratch: Path) -> Path:
    """Return the file that other machines get instead of the data, and write it if necessary."""
    from thinwire.app.tasks.registry import task_of

    if data.folder is not None:
        return data.folder / SAMPLES
    task_of(config).write_sent_file(data, scratch / SAMPLES)
    return scratch / SAMPLES


def name_run(sources: Sequence[Source], run: str) -> list[Source]:
    """Return the sources with the id of the run that trains on their samples, if they have any."""
    return [dataclasses.replace(x, run=run) if x.setting == SAMPLES_SOURCE else x for x in sources]


def list_sources(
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
    sources = []
    named: list[_Named] = []
    is_file = script is not None and entry_point.is_file(script)
    if script and "code" in sent:
        # The code of a module or a command is that in the working folder.
        sources.append(_make_code_source(Path(script if is_file else "__main__.py"), sent))
    elif is_file:
        named.append(("script", script, ""))
    named += [("plugin", file, "") for file in config.plugin]
    if not script:  # A script reads its own model and data.
        named.append(("model.path", config.model.path, ""))
    sources += _list_named(config, named, sent, screen)
    if config.model.kept and not is_kept(config.model.source):
        # The base may have been edited since, so these small files are always offered.
        sources += _list_named(config, [(KEPT_FILES, config.model.kept, "")], ["model"], screen)
    if has_data and not (script or config.data.own):
        sources += _list_data_sources(config, sent, screen, shared)
    return sources


def _list_data_sources(
    config: Config, sent: Collection[str], screen: Console, shared: Path | None
) -> list[Source]:
    # If the data have changed, the run's copy is listed, but under the user's own paths.
    kept = kept_data.find_replacement(config.data, shared)
    config = kept.redirect(config) if kept else config
    data: list[_Named] = [("data.path", config.data.path, "")]
    data.append(("data.validation", config.data.validation_path, ""))
    if config.data.mix:
        data += [("data.mix", path, f":{weight}") for path, weight in config.data.weights.items()]
    paths = [path for _, path, _ in data if path is not None]
    if all(map(os.path.isfile, paths)):  # A file that is named alone is read, or refused.
        read = sorted(map(make_absolute, paths))
    else:
        read = _list_data_files(config, shared)
    return _list_named(config, data, sent, screen, read, kept.restore_paths if kept else str)


def _list_named(
    config: Config,
    named: Sequence[_Named],
    sent: Collection[str],
    screen: Console,
    read: list[str] | None = None,
    restore: Callable[[str], str] = str,
) -> list[Source]:
    """Return the sources of some settings, of whose data the files ``read`` are needed."""
    sources = []
    for setting, path, suffix in named:
        if path is None:
            continue
        is_sent = setting.partition(".")[0] in (*sent, "script", "plugin")
        for number, entry in _numbered_entries(setting, path):
            files = Entry(config.model.source) if setting == "model.path" else entry
            listed, sent_split = _list_entry_files(setting, files, is_sent, read or [], screen)
            text = use_slashes(entry.place)
            source = Source(
                setting,
                restore(text),
                suffix,
                roots={restore(root): marks for root, marks in listed.items()},
                is_id=not _expand_paths(entry.place),
                is_sent=is_sent and bool(listed),
                relative=_relativize_paths(restore(text)),
                patterns=[*map(restore, _matching_patterns(text, listed))],
                entry=number,
                split=entry.suffix,
                sent_split=sent_split,
            )
            sources.append(source)
    return sources


def _numbered_entries(setting: str, path: str) -> list[tuple[int | None, Entry]]:
    """Return the entries of a data path with splits or ids, or else the path without a number."""
    if setting.startswith("data."):
        parsed = parse_path(path)
        if any(entry.suffix or hub.is_id(entry.place) for entry in parsed):
            return [*enumerate(parsed)]
    return [(None, Entry(path))]


def _relativize_paths(text: str) -> str:
    """Return a list of paths in which those below the working folder are relative to it."""
    working_folder = f"{Path.cwd().as_posix()}/"
    return ",".join(part.removeprefix(working_folder) for part in split_list(text))


def _make_code_source(script: Path, sent: Collection[str]) -> Source:
    """Return the source for the folder of a script, which ``--send code`` sends."""
    typed_folder = script.parent.as_posix()
    script = script.absolute()
    folder = script.parent
    if folder.resolve().is_relative_to(Path.cwd()):
        typed_folder = folder.resolve().relative_to(Path.cwd()).as_posix()
    requested = [Path(word) for word in sent if word not in ("code", "data", "model")]
    paths = code.list_code_files(script, requested)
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


def _list_data_files(config: Config, shared: Path | None = None) -> list[str]:
    """Return the sorted absolute paths of the data files that a run reads."""
    from thinwire.app.tasks.sources import list_data_files

    return sorted({*map(make_absolute, list_data_files(config, shared))})


def _names_under_root(paths: list[str], root: Path) -> list[str]:
    """Return those sorted ``paths`` that are below ``root``, relative to it; "." is the root."""
    is_folder = root.is_dir()
    start = make_absolute(root).rstrip("/") + "/" if is_folder else make_absolute(root)
    first = bisect.bisect_left(paths, start)
    if not is_folder:
        return ["."] if paths[first : first + 1] == [start] else []
    end = bisect.bisect_right(paths, start, first, key=lambda path: path[: len(start)])
    return [path.removeprefix(start) for path in paths[first:end]]


def _list_entry_files(
    setting: str, entry: Entry, is_sent: bool, read: list[str], screen: Console
) -> tuple[dict[str, dict[str, list[Any]]], str]:
    """Return the files of an entry by their roots, and the split that selects it in a copy."""
    roots = _expand_paths(entry.place)
    split = entry.suffix
    if setting.startswith("model."):
        folders = roots or _fetch_hub_model(entry.place, is_sent)
        names = {folder: _list_model_files(folder) for folder in folders}
    elif not setting.startswith("data."):
        names = {root: _list_plugin_files(root) for root in roots}
    else:
        if not roots and is_sent and hub.is_id(entry.place):
            fetched = hub.fetch(entry.place, entry.spec, setting == "data.validation")
            roots = [fetched.folder / file for file in fetched.files]
            if fetched.splits is not None or len(roots) > 1:
                roots = [fetched.folder]
                config = fetched.config or None
                if config is None and not cards.has_splits(fetched.folder):
                    config = cards.DEFAULT
                if fetched.splits is None:
                    config = "**/*" if entry.spec else None
                split = entry._replace(config=config).suffix
                # Another entry may read other files of the same folder in the cache.
                entry_files = [*fetched.files]
                if fetched.splits is not None:
                    entry_files.append(cards.CARD)
                paths = {make_absolute(fetched.folder / name) for name in entry_files}
                read = sorted({*read} & paths)
        names = {root: _names_under_root(read, root) for root in roots}
    listings = {}
    for root, files in names.items():
        if files:
            listings[root.as_posix()] = _fingerprint_files(root, files, screen)
    return listings, split


def _expand_paths(text: str) -> list[Path]:
    """Return the paths that ``text`` stands for, or none if one of its parts matches nothing."""
    literal = Path(text).expanduser()
    # The other machine must not even learn which files are outside the work folder.
    if not all(map(confinement.is_allowed, _split_patterns(text))):
        return []
    if os.path.exists(literal):  # noqa: PTH110  a long list is no name of a file
        return [literal]
    matches = [*map(_expand_pattern, _split_patterns(text))]
    return [path for paths in matches for path in paths] if all(matches) else []


def _split_patterns(text: str) -> list[str]:
    return [Path(part).expanduser().as_posix() for part in split_list(text)]


def _expand_pattern(pattern: str) -> list[Path]:
    """Return the matches of a pattern; a name that exists is none, even with ``[`` or ``*``."""
    return [Path(pattern)] if os.path.exists(pattern) else expand_glob(pattern)  # noqa: PTH110


def _matching_patterns(text: str, roots: Collection[str]) -> list[str]:
    """Return the parts of a list or a pattern that match one of ``roots``; a path has none."""
    if os.path.exists(Path(text).expanduser()):  # noqa: PTH110  a long list is no name of a file
        return []
    patterns = _split_patterns(text)
    return [part for part in patterns if any(p.as_posix() in roots for p in _expand_pattern(part))]


def _fetch_hub_model(model_id: str, is_sent: bool) -> list[Path]:
    """Return the cached folder of a model on the Hub, with its weights if they are to be sent."""
    from thinwire.models.files import Files, NoWeights

    files = Files(model_id)
    folder = files.need("config.json").parent
    files.check_access()
    if is_sent:
        with contextlib.suppress(NoWeights):  # That is reported after the memory verdict.
            shards = sorted({*files.weights().values()})
            files.fetch_shards(shards)
            for name in shards:  # One that the hub lacks is an error.
                files.need(name)
    return [folder]


def _list_model_files(folder: Path) -> list[str]:
    """Return the files that load a model, its tokenizer and its processor."""
    from thinwire.app.tasks.pretrained.base_model.base_files import PROCESSOR_FILES, matches_any
    from thinwire.models.files import INDEX, Files

    names = (p.relative_to(folder).as_posix() for p in (*folder.glob("*"), *folder.glob("*/*")))
    files = {name for name in names if matches_any(name, PROCESSOR_FILES)}
    files |= {"config.json", INDEX, BASE_DEFAULTS}
    with contextlib.suppress(ValueError):  # Hugging Face's cache may not have the weights yet.
        files.update(Files(folder).weights().values())
    return sorted(name for name in files if not name.startswith("."))


def _list_plugin_files(root: Path) -> list[str]:
    return [path.relative_to(root).as_posix() for path in list_data_files(root)]


def _fingerprint_files(root: Path, names: list[str], screen: Console) -> dict[str, list[Any]]:
    label = f"checking the files in {root.absolute().name or root}"
    with Bar(label, _total_size(root / name for name in names), screen) as bar:
        return {name: mark for name in names if (mark := fingerprint(root / name, bar))}


def _total_size(paths: Iterable[Path]) -> int:
    return sum(path.stat().st_size for path in paths if path.is_file())


def fingerprint(path: Path, bar: Bar | None = None) -> list[Any] | None:
    """Return the size and the digest of a file, or None if there is no such file.

    The digest of a large file is cached. ``bar`` advances by the file's bytes.
    """
    if not path.is_file():
        return None
    *_, digest = _hash_incrementally(path, bar or Bar("", 0))
    return [path.stat().st_size, digest]


def _hash_incrementally(path: Path, bar: Bar) -> Iterator[str | None]:
    """Yield None after each block of a file that has been read, and in the end its digest."""
    cached = CachedDigest("file", [path])
    stored = cached.get()
    if stored is not None:
        bar.advance(cached.size)
        yield stored
        return
    digest = xxhash.xxh3_128()
    with path.open("rb") as file:
        while block := file.read(_BLOCK):
            digest.update(block)
            bar.advance(len(block))
            yield None
    cached.put(digest.hexdigest())
    yield digest.hexdigest()


def offered_files(sources: Sequence[Source]) -> dict[str, Path]:
    """Return the files that others may fetch."""
    return {
        f"{root}/{name}": Path(root, name)
        for source in sources
        for root, files in source.roots.items()
        for name in filter(source.can_send, files)
    }


def describe_sent_files(sources: Sequence[Source], is_new: bool = True) -> Iterator[str]:
    """Yield a line for each of code, data and model of which others may fetch something.

    All are details except the code of a job that ``is_new``, which may have unexpected files.
    """
    kinds: dict[str, dict[str, int]] = {"code": {}, "data": {}, "model": {}}
    for source in sources:
        if not source.is_sent or source.setting == KEPT_FILES:
            continue
        # Scripts and plugins count as code.
        sizes = kinds.get(source.setting.partition(".")[0], kinds["code"])
        for root, files in source.roots.items():
            for name, (size, _) in files.items():
                sizes[make_absolute(Path(root, name))] = size
    for kind, sizes in kinds.items():
        if not sizes:
            continue
        # Unlike commonpath, this takes paths on different drives.
        folder = os.path.commonprefix([*sizes]).rpartition("/")[0]  # noqa: RUF071
        names = [path.removeprefix(f"{folder}/") for path in [*sizes][:_MAX_SHOWN]]
        if len(sizes) > _MAX_SHOWN:
            names.append("…")
        amount = f"{counted(len(sizes), 'file')}, {bytes_text(sum(sizes.values()))}"
        line = f"{kind} to send: {amount} ({printable(', '.join(names))})"
        if kind == "model" and any(source.by_stage for source in sources):
            line = f"model to send: each machine's part of {amount}"
        yield line if kind == "code" and is_new else Detail(line)


async def localize_inputs(
    sources: Sequence[Source],
    overrides: Mapping[str, Any],
    starter: RpcEndpoint,
    screen: Console,
    settings: Mapping[str, Any] | None = None,
) -> dict[str, Any]:
    """Return the settings that name the run's inputs on this machine, after fetching any needed.

    Args:
        sources: The inputs as the starting machine has listed them.
        overrides: The settings that were given on this machine, which may name other places.
        starter: The conversation with the starting machine.
        screen: The console for progress and notes.
        settings: The run's settings, which decide whether further files here would be read.

    Raises:
        ConfigError: An input differs here and can't be fetched. It names the first difference.
    """
    samples = next((source for source in sources if source.setting == SAMPLES_SOURCE), None)
    if samples is None:
        return await _localize_sources(sources, overrides, starter, screen, settings)
    copies = [x for x in sources if x.setting.startswith("data.") and x is not samples]
    others = [source for source in sources if not source.setting.startswith("data.")]
    paths = await _localize_sources(others, overrides, starter, screen, settings)
    named = [source for source in copies if source.setting in overrides]
    for source in named:  # A copy that the user has named must be the right one.
        await _localize_source(source, overrides, starter, screen)
    # Data on the hub are downloaded only once, by the starting machine.
    if copies and all(source in named or not source.is_id for source in copies):
        with contextlib.suppress(ConfigError):
            values = {**(settings or {}), **paths}
            return paths | await _localize_sources(copies, overrides, starter, screen, values)
    return paths | {"data.path": await _fetch_source(samples, starter, screen)}


async def _localize_sources(
    sources: Sequence[Source],
    overrides: Mapping[str, Any],
    starter: RpcEndpoint,
    screen: Console,
    settings: Mapping[str, Any] | None,
) -> dict[str, Any]:
    places = [await _localize_source(source, overrides, starter, screen) for source in sources]
    unknown = [
        await _find_extra_files(source, place, screen)
        for source, (place, _) in zip(sources, places, strict=True)
    ]
    if any(unknown):
        values = {**(settings or {}), **overrides, **_to_settings(sources, places)}
        read, fault = _try_list_data_files(values)
        for number, source in enumerate(sources):
            # If the data can't be read here, any further file may be the cause.
            extra = [path for path in unknown[number] if fault or make_absolute(path) in read]
            if extra:
                problem = fault or f"{extra[0]} is here, but not on the starting machine"
                places[number] = await _fetch_or_raise(source, problem, overrides, starter, screen)
    return _to_settings(sources, places)


def _to_settings(sources: Sequence[Source], places: list[tuple[str, str]]) -> dict[str, Any]:
    """Return the settings for the place and the split that each source has here."""
    paths: dict[str, list[tuple[list[str], str]]] = {}
    for source, (place, split) in zip(sources, places, strict=True):
        if not source.entry:  # Later entries continue the path that entry 0 has begun.
            paths.setdefault(source.setting, []).append(([], source.suffix))
        if place:
            parts, _ = paths[source.setting][-1]
            parts.append(place + split)
    values: dict[str, Any] = {}
    for setting, groups in paths.items():
        texts = [",".join(parts) + suffix for parts, suffix in groups]
        values[setting] = texts if setting in ("plugin", "data.mix") else texts[0]
    return values


async def _localize_source(
    source: Source, overrides: Mapping[str, Any], starter: RpcEndpoint, screen: Console
) -> tuple[str, str]:
    """Return the place that has the files of a source here, and the split that follows it."""
    text = overrides.get(source.setting, source.text)
    split = source.split
    if not (source.roots or source.is_id):
        return "", ""  # The run reads nothing of this entry.
    if source.setting in overrides and source.entry is not None:
        parsed = parse_path(text)
        if len(parsed) <= source.entry:
            raise ConfigError(f"--{source.setting} {text} lacks an entry for {source.text}")
        text = parsed[source.entry].place
        split = parsed[source.entry].suffix or split
    if source.is_id and text == source.text and not source.is_sent:
        return text, split  # The ranks download it, and compare it then.
    problem = await _find_difference(source, text, screen)
    if problem and source.setting not in overrides and source.relative != text:
        text = source.relative
        problem = await _find_difference(source, text, screen)
    if problem:
        return await _fetch_or_raise(source, problem, overrides, starter, screen)
    return text, split


async def _fetch_or_raise(
    source: Source,
    problem: str,
    overrides: Mapping[str, Any],
    starter: RpcEndpoint,
    screen: Console,
) -> tuple[str, str]:
    """Fetch a source whose files here have a ``problem``, or else raise ConfigError with that."""
    if not source.is_sent or source.setting in overrides:
        hint = "" if source.setting == "data.mix" else f", or name it with --{source.setting}"
        raise ConfigError(
            f"{problem}; copy it from the starting machine{hint}, or start there with "
            f"--send {source.setting.partition('.')[0]}"
        )
    return await _fetch_source(source, starter, screen), source.sent_split


async def _match_roots(
    source: Source, text: str, screen: Console
) -> list[tuple[Path, dict[str, list[Any]]]]:
    """Return the roots here that stand for those of a source, each with its expected files."""
    roots = _expand_paths(text)
    spare = len(roots) - len(source.roots)  # A pattern may match files that are not read.
    candidates = iter(roots)
    pairs = []
    for files in source.roots.values():
        root = next(candidates)
        while spare > 0 and await _compare_files(root, files, screen):
            root = next(candidates)
            spare -= 1
        pairs.append((root, files))
    return pairs


async def _find_difference(source: Source, text: str, screen: Console) -> str | None:
    """Return how the files that ``text`` names here differ from a source, or None if they don't."""
    roots = _expand_paths(text)
    if not roots:
        is_allowed = confinement.is_allowed(text)
        return f"there is no {text} here" if is_allowed else confinement.format_refusal(text)
    if len(roots) < len(source.roots):
        return f"{text} stands for {len(roots)} files here, not {len(source.roots)}"
    for root, files in await _match_roots(source, text, screen):
        problem = await _compare_files(root, files, screen)
        if problem and len(roots) > len(source.roots):
            return f"{text} stands for other files here than on the starting machine"
        if problem:
            return problem
    return None


async def _compare_files(root: Path, files: Mapping[str, list[Any]], screen: Console) -> str | None:
    paths = {name: safe_join(root, name) for name in files}
    with Bar(f"checking {root.name}", _total_size(paths.values()), screen) as bar:
        for name, path in paths.items():
            if not confinement.is_allowed(path):
                return confinement.format_refusal(path)
            if not path.is_file():
                return f"{root / name} is missing here"
            if [path.stat().st_size, await _hash_file(path, bar)] != files[name]:
                return f"{root / name} differs here"
    return None


async def _hash_file(path: Path, bar: Bar) -> str | None:
    """Hash a file while the event loop goes on. A thread would keep this process from forking."""
    for digest in _hash_incrementally(path, bar):
        if digest is not None:
            return digest
        await asyncio.sleep(0)
    return None


async def _find_extra_files(source: Source, text: str, screen: Console) -> list[Path]:
    """Return the files that ``text`` stands for here beyond those that the starter reads."""
    is_received = Path(text).is_relative_to(download_dir(source))
    if not (source.setting.startswith("data.") and source.roots) or is_received:
        return []
    pairs = await _match_roots(source, text, screen)
    expected = {safe_join(root, name) for root, files in pairs for name in files}
    roots = _expand_paths(text)
    return [path for root in roots for path in list_data_files(root) if path not in expected]


def _try_list_data_files(values: Mapping[str, Any]) -> tuple[set[str], str | None]:
    """Return the files that a run with these settings reads here, or else why it can't."""

    def list_files() -> list[str]:
        config = by_name.build(dict(values))
        plugins.load_all(config.plugin, quiet=True)  # They may add formats.
        return _list_data_files(config)

    try:
        return {*processes.run_in_fork(list_files)}, None
    except ConfigError as error:
        return set(), str(error)


def download_dir(source: Source) -> Path:
    """Return the folder for a fetched copy of a source, which is named after its content."""
    # The name does not depend on whole paths, which a resumed run spells otherwise.
    content = [(Path(root).name, files) for root, files in source.roots.items()]
    if source.run:  # Its samples may grow, and the earlier ones must not be left behind.
        content = [(source.run, {})]
    elif source.by_stage:
        # Nor does it depend on the tokenizer's files, of which Hugging Face's cache gains more.
        ((_, files),) = content
        model_files = {n: files[n] for n in files if n == "config.json" or not source.can_send(n)}
        content = [("", model_files)]
    return RECEIVED / xxhash.xxh3_64_hexdigest(repr(content).encode())


def stage_folder(sources: Sequence[Source], model: str | None) -> Path | None:
    """Return the folder of the localized ``model`` if this machine's stages are to be fetched."""
    folders = (download_dir(source) for source in sources if source.by_stage)
    return Path(model) if model and Path(model).parent in folders else None


def _root_places(source: Source) -> dict[str, Path]:
    """Return the place of each root of a source in a fetched copy."""
    folder = download_dir(source)
    is_plain = len(source.roots) == 1 and not source.patterns
    places = {}
    for root in source.roots:
        parts = _safe_path_parts(root)
        places[root] = safe_join(folder, "/".join(parts[-1:] if is_plain else parts))
    return places


def expected_files(source: Source) -> dict[str, ExpectedFile]:
    """Return the files of a fetched copy of a source, by the names under which they are offered."""
    return {
        f"{root}/{name}": ExpectedFile(safe_join(place, name), *source.roots[root][name])
        for root, place in _root_places(source).items()
        for name in filter(source.can_send, source.roots[root])
    }


async def _fetch_source(source: Source, starter: RpcEndpoint, screen: Console) -> str:
    """Fetch the files of a source that are not here yet, and return the text that names them."""
    folder = download_dir(source)
    name = Path(source.text).name
    is_samples = source.setting == SAMPLES_SOURCE
    await receive_files(name, expected_files(source), folder, starter, screen)
    label = "the file" if is_samples else source.setting
    say_detail(screen, f"thinwire: {label} {name} is in {folder}")
    places = [*_root_places(source).values()]
    if source.patterns:  # A list of the matching names would break at a comma in one of them.
        places = [
            safe_join(folder, "/".join(_safe_path_parts(pattern))) for pattern in source.patterns
        ]
    return ",".join(map(str, places))


def _safe_path_parts(path: str) -> list[str]:
    """Return the parts of a path without those that could lead out of a folder."""
    return [part for part in Path(path).parts if part not in (Path(path).anchor, "..")]

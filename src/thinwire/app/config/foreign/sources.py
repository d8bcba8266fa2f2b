"""Write the arguments of ``datasets.load_dataset`` as paths, as ``--data.path`` takes them."""

from __future__ import annotations

import re
from pathlib import Path
from urllib.parse import quote

from thinwire.app.config.foreign.section import Section

_BUILDERS = ("json", "csv", "parquet", "arrow", "text")
_FILE = re.compile(r".*\.(jsonl?|ndjson|csv|tsv|parquet|arrow|txt)(\.(gz|zst|bz2|xz))?", re.DOTALL)
_HUB_ID = re.compile(r"\w[\w.-]*/\w[\w.-]*")
_SPLIT = re.compile(r"(?P<name>[\w.-]+)(?P<rows>\[[-\d%:_ ]*\])?")


def take_paths(entry: Section, default_split: str) -> list[str]:
    """Take the location out of a data set's entry, and return a path for each of its pieces.

    Every path ends in its split, so that no file is held out because of its name.
    """
    if "path" not in entry.rest:
        entry.refuse("path", "…", "is missing; each data set needs one")
    source, split = entry.take_text("path"), entry.take_text("split", default_split)
    if "://" in source and not source.startswith("hf://"):
        entry.warn("path", source.partition("?")[0], "download it, and name it with --data.path")
    files = (
        entry.take_section("data_files") if isinstance(entry.rest.get("data_files"), dict) else None
    )
    listed = entry.take_texts("data_files")
    roots, paths = _take_roots(entry, source, bool(files or listed)), []
    for piece in split.split("+"):
        if (found := _SPLIT.fullmatch(piece.strip())) is None:
            entry.refuse("split", split, "is not a split; write it as train or train[:20%]")
        name, rows = found["name"], found["rows"] or ""
        if files is not None:
            if name not in files.rest:
                entry.refuse("data_files", files.rest, f"has no split {name}")
            files.rest[name] = listed = files.take_texts(name)
        names = [f"{root}/{file}" if root else file for root in roots for file in listed] or roots
        if listed or _FILE.fullmatch(source):  # datasets has a file as the split train
            name = "train"
        if rows and len(listed) > 1:
            entry.warn("split", split, "these rows are taken from each of the files")
        paths += [f"{path}#{name}{rows.replace(' ', '')}" for path in names]
    if source == "text" or any(".txt#" in path for path in paths):
        entry.warn("path", source, "a text file is not read as one sample a line")
    return paths


def _take_roots(entry: Section, source: str, has_files: bool) -> list[str]:
    """Return the data sets that an entry names, or the folder of its ``data_files``."""
    folder, is_here = entry.take_text("data_dir").strip("/"), _exists(source)
    is_on_hub = not is_here and bool(_HUB_ID.fullmatch(source)) and not _FILE.fullmatch(source)
    if source in _BUILDERS and not is_here:
        if not folder and not has_files:
            entry.refuse("path", source, "needs data_files")
        return [folder]
    if has_files and (_FILE.fullmatch(source) or (entry.is_axolotl and not is_on_hub)):
        return [""]  # axolotl looks for them in the working directory
    if is_on_hub and (revision := entry.take_text("revision")):
        source = f"{source}@{quote(revision, safe='')}"
    if folder or has_files:
        entry.drop("name")
        return [f"{source}/{folder}" if folder else source]
    names = [name for name in entry.take_texts("name") if name != "default"]
    if names and not is_here and "/" not in source:
        entry.refuse("path", source, "has no owner; write the data set's id as OWNER/NAME")
    return [f"{source}/{name}" for name in names] or [source]


def _exists(path: str) -> bool:
    try:
        return Path(path).exists()
    except OSError:  # a name that is too long
        return False

"""The configurations and splits of a data set, as the datasets library reads them from its card."""

from __future__ import annotations

import contextlib
import glob
import json
import re
import sys
from collections.abc import Callable, Collection, Iterator, Mapping
from pathlib import Path

from thinwire.app.data.splits import Part, find_plain_split
from thinwire.utils import confinement
from thinwire.utils.errors import DataError

CARD = "README.md"
DEFAULT = "default"  # the one configuration of a data set whose card has none
SAVED = "dataset_dict.json"  # which save_to_disk writes
_HEADER = re.compile(r"\s*---\n(.*?\n)---", re.DOTALL)
_NAME = re.compile(r"[\w.]+")


def _read_header(folder: Path) -> str:
    """Return the YAML header of the card in ``folder`` if it lists configurations, else ''."""
    if not confinement.is_allowed(folder / CARD):  # A path is parsed before it is refused.
        return ""
    with contextlib.suppress(OSError):
        match = _HEADER.match((folder / CARD).read_text(encoding="utf-8-sig", errors="replace"))
        if match and re.search(r"^configs:", match[1], re.MULTILINE):
            return match[1]
    return ""


def has_splits(folder: Path) -> bool:
    """Return whether ``folder`` says which files its splits have."""
    return bool(find_split_cards(folder))


def find_split_cards(folder: Path) -> list[Path]:
    """Return the files of ``folder`` that say which files its splits have."""
    found = [folder / CARD] if _read_header(folder) else []
    if (folder / SAVED).is_file():
        found.append(folder / SAVED)
    return found


def has_config(folder: Path, name: str) -> bool:
    """Return whether the card in ``folder`` has this configuration, without importing datasets."""
    named = rf"""config_name: *["']?{re.escape(name)}["']? *([,}}#]|$)"""
    return re.search(named, _read_header(folder), re.MULTILINE) is not None


@contextlib.contextmanager
def _explain_errors(name: str) -> Iterator[None]:
    """Turn whatever the datasets library raises about the data ``name`` into one line."""
    try:
        yield
    except DataError:
        raise
    except ImportError:
        raise DataError(f"the splits of {name} need datasets: pip install datasets") from None
    except Exception as error:  # noqa: BLE001  a card may hold anything
        reason = " ".join(str(error).split())[:200]
        raise DataError(f"can't read the splits of {name}: {reason}") from None


def find_splits(name: str, folder: Path, config: str | None = None) -> dict[str, list[str]]:
    """Return the files of each split, relative to ``folder`` and in the order of their rows.

    Args:
        name: The data set, as errors call it.
        folder: Its files, which may be empty but for the card.
        config: One of the card's configurations, or None for the default.

    Raises:
        DataError: The card is faulty, or has several configurations and none is chosen.
    """
    folder = folder.resolve()
    with _explain_errors(name):
        if (folder / SAVED).is_file():
            saved = json.loads((folder / SAVED).read_text(encoding="utf-8"))["splits"]
            return {
                split: sorted(f"{split}/{file.name}" for file in folder.glob(f"{split}/data-*"))
                for split in filter(_NAME.fullmatch, saved)
            }
        import yaml
        from datasets import data_files
        from datasets.utils.metadata import MetadataConfigs

        configs = MetadataConfigs.from_dataset_card_data(yaml.safe_load(_read_header(folder)) or {})
        configs = MetadataConfigs({str(key): value for key, value in configs.items()})
        config = config or configs.get_default_config_name()
        if configs and config not in configs:
            raise DataError(
                f"{name} has {len(configs)} configurations: {_show(configs)}; name one, as "
                f"{name}/{next(iter(configs))}"
            )
        chosen = configs.get(config, {})
        base = glob.escape((folder / _check_inside(name, chosen.get("data_dir") or "")).as_posix())
        patterns = data_files.sanitize_patterns(
            chosen.get("data_files") or data_files.get_data_patterns(base)
        )
        found: dict[str, list[str]] = {split: [] for split in patterns}
        for split, some in patterns.items():
            for pattern in some:
                with contextlib.suppress(FileNotFoundError):
                    matches = data_files.resolve_pattern(_check_inside(name, pattern), base)
                    found[split] += [Path(file).relative_to(folder).as_posix() for file in matches]
        return found


def is_inside(path: str) -> bool:
    """Return whether a path that a data set names leads neither out of it nor to an address."""
    return not re.search(r"^[/\\~]|^\w:|::|://|(^|[/\\])\.\.($|[/\\])", path)


def _check_inside(name: str, pattern: str) -> str:
    if not is_inside(pattern):
        raise DataError(f"the card of {name} names {pattern}, which is outside the data set")
    return pattern


def _show(names: Collection[str]) -> str:
    return ", ".join(list(names)[:8]) + (", …" if len(names) > 8 else "")


def pick_splits(
    name: str, found: Mapping[str, Collection[object]], spec: str | None, validating: bool
) -> dict[str, Part]:
    """Return the splits of ``found`` that are read, each with what it is used for.

    Splits that ``spec`` names count as ``train``. So does the one that is taken if ``validating``:
    the validation split, else the test split, else the training split.

    Raises:
        DataError: There is no such split.
    """
    there = [split for split in found if found[split]]
    if spec is not None:
        named = [split for split, _, _ in parse_spans(name, spec)]
        if lacking := [split for split in named if split not in there]:
            raise DataError(f"{name} has no split '{lacking[0]}', only {_show(there) or 'none'}")
        return dict.fromkeys(named, "train")
    parts = {split: part for split in there if (part := find_plain_split(split))}
    for wanted in ("validation", "test", "train") if validating else ("train",):
        if some := [split for split in parts if parts[split] == wanted]:
            first: dict[str, Part] = dict.fromkeys(some, "train")
            return first if validating else first | parts
    if not there:
        raise DataError(f"{name} has no files for its splits {_show(found)}")
    raise DataError(
        f"{name} has no split '{'validation' if validating else 'train'}', only {_show(there)}; "
        f"name one, as {name}#{there[0]}"
    )


def parse_spans(
    name: str, spec: str, count: Callable[[str], int] = lambda _: sys.maxsize
) -> list[tuple[str, int, int]]:
    """Return the split, first row and end of each term of ``spec``, such as ``train[:20%]+test``.

    ``count`` returns the number of rows of a split; it is called only where that matters.
    """
    if _NAME.fullmatch(spec):  # importing datasets takes seconds
        return [(spec, 0, sys.maxsize)]
    with _explain_errors(f"{name}#{spec}"):
        from datasets import ReadInstruction

        names = re.findall(r"(?:^|\+)\s*([\w.]+)", spec)
        instruction, counts = ReadInstruction.from_spec(spec), "%" in spec or "-" in spec
        sizes = {split: count(split) if counts else sys.maxsize for split in {*names}}
        return [(one.splitname, one.from_, one.to) for one in instruction.to_absolute(sizes)]

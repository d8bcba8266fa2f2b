"""Asks the readers of a run's data which files they use."""

from __future__ import annotations

import dataclasses
from pathlib import Path

from thinwire.config.config import (
    IMAGE_CLASSIFIER,
    KINDS,
    LANGUAGE,
    VISION,
    Config,
    ConfigError,
    DataConfig,
)
from thinwire.data import files, large, tables
from thinwire.data.images import pictures
from thinwire.data.rules import switches
from thinwire.data.table import Document, Table, _united
from thinwire.tasks import reading
from thinwire.utils.errors import DataError


def files_read(config: Config, shared: Path | None = None) -> frozenset[str]:
    """Return the files on disk that it takes to read a run's data. Raises ConfigError.

    ``shared`` is the argument of ``Task.load``, which spares large files a second reading.
    """
    data = config.data
    kind = KINDS[config.model.kind]
    try:
        if kind in (VISION, IMAGE_CLASSIFIER):
            return _of_images(data)
        if kind == LANGUAGE and not switches(data.rules).weighs_texts_against_tables:
            return _by_earlier_rules(data)
        request = reading.of_bytes(data) if kind == LANGUAGE else reading.of_pretrained(config)
        if request.wanted.labelled:  # The classes are checked where the model is known.
            wanted = dataclasses.replace(request.wanted, has_classes=True)
            request = dataclasses.replace(request, wanted=wanted)
        requests = [dataclasses.replace(request, path=path) for path in data.weights]
        if data.mix or request.wanted.tagged or request.wanted.pairs:
            return _united(one.read().sources for one in requests)
        return large.load(request, shared).sources
    except DataError as error:
        raise ConfigError(f"--data.path: {error}") from None


def _of_images(data: DataConfig) -> frozenset[str]:
    assert data.path is not None
    first = not switches(data.rules).finds_image_layouts
    found = pictures.find(data.path, first, data.label, data.rules)
    if found is None:
        raise DataError(f"no images in {data.path}")
    if data.validation_path is not None:
        found = pictures.validated(found, data.validation_path, data.label, data.rules)
    return found.sources


def _by_earlier_rules(data: DataConfig) -> frozenset[str]:
    """Return the files of the built-in GPT in an older run, which may read every UTF-8 file."""
    from thinwire.tasks.gpt.text import documents

    assert data.path is not None
    found: frozenset[str] = frozenset()
    has_splits = any(entry.suffix for entry in files.entries(data.path, data.rules))
    if switches(data.rules).gpt_reads_tables and (data.format != "text" or has_splits):
        contents = tables.read(data.path, data.format, rules=data.rules)
        every: list[Table | Document] = [*contents.tables, *contents.documents]
        found = _united(one.sources for one in every)
        if not (contents.tables and contents.documents):
            return found
    root = Path(data.path)
    names = documents(data.path)[0]
    return found | {str(root / name if root.is_dir() else root) for name in names}

"""Asks the readers of a run's data which files they use."""

from __future__ import annotations

import dataclasses
from pathlib import Path

from thinwire.app.config.config import IMAGE_CLASSIFIER, KINDS, LANGUAGE, VISION, Config, DataConfig
from thinwire.app.data import files, large, tables
from thinwire.app.data.images import pictures
from thinwire.app.data.rules import switches
from thinwire.app.data.table import Document, Table, unite_sets
from thinwire.app.tasks import reading
from thinwire.utils.console.errors import blame
from thinwire.utils.errors import DataError


def list_data_files(config: Config, cache_dir: Path | None = None) -> frozenset[str]:
    """Return the files on disk that are needed to read a run's data. Raises ConfigError.

    ``cache_dir`` is the argument of ``Task.load_data``, with which large files are read only once.
    """
    data = config.data
    kind = KINDS[config.model.kind]
    with blame("--data.path", DataError):
        if kind in (VISION, IMAGE_CLASSIFIER):
            return _list_image_files(data)
        if kind == LANGUAGE and not switches(data.reading_rules).weighs_texts_against_tables:
            return _list_legacy_files(data)
        if kind == LANGUAGE:
            request = reading.make_gpt_data_request(data)
        else:
            request = reading.make_hf_data_request(config)
        if request.wanted.labelled:  # The classes are checked where the model is known.
            columns = dataclasses.replace(request.wanted, has_classes=True)
            request = dataclasses.replace(request, wanted=columns)
        requests = [dataclasses.replace(request, path=path) for path in data.weights]
        if data.mix or request.wanted.tagged or request.wanted.pairs:
            return unite_sets(source.read().sources for source in requests)
        return large.load(request, cache_dir).sources


def _list_image_files(data: DataConfig) -> frozenset[str]:
    assert data.path is not None
    legacy = not switches(data.reading_rules).finds_image_layouts
    images = pictures.find(data.path, legacy, data.label, data.reading_rules)
    if images is None:
        raise DataError(f"no images in {data.path}")
    if data.validation_path is not None:
        images = pictures.add_validation(
            images, data.validation_path, data.label, data.reading_rules
        )
    return images.sources


def _list_legacy_files(data: DataConfig) -> frozenset[str]:
    """Return the files of the built-in GPT in an older run, which may read every UTF-8 file."""
    from thinwire.app.tasks.gpt.text import read_documents

    assert data.path is not None
    paths: frozenset[str] = frozenset()
    has_splits = any(entry.suffix for entry in files.parse_path(data.path, data.reading_rules))
    if switches(data.reading_rules).gpt_reads_tables and (data.format != "text" or has_splits):
        contents = tables.read(data.path, data.format, rules=data.reading_rules)
        sources: list[Table | Document] = [*contents.tables, *contents.documents]
        paths = unite_sets(source.sources for source in sources)
        if not (contents.tables and contents.documents):
            return paths
    root = Path(data.path)
    names = read_documents(data.path)[0]
    return paths | {str(root / name if root.is_dir() else root) for name in names}

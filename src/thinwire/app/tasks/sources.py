"""Asks the readers of a run's data which files they use."""

from __future__ import annotations

import dataclasses
from pathlib import Path

from thinwire.app.config.config import IMAGE_CLASSIFIER, KINDS, LANGUAGE, VISION, Config, DataConfig
from thinwire.app.data import large
from thinwire.app.data.images import pictures
from thinwire.app.data.table import unite_sets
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
    images = pictures.find(data.path, data.label, data.encoding)
    if images is None:
        raise DataError(f"no images in {data.path}")
    if data.validation_path is not None:
        images = pictures.add_validation(images, data.validation_path, data.label, data.encoding)
    return images.sources

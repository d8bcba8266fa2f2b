"""The file in which other machines get pairs of texts, images, or the built-in GPT's text.

It has the fields of a ``Data``, and so nothing of the user's files that the run does not read.
Tokenized ``Texts`` have a form of their own, in ``pretrained/sample_file.py``.
"""

from __future__ import annotations

import dataclasses
import inspect
import types
import typing
import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import Any, TypeVar

import msgspec
import numpy as np
import torch
from torch import Tensor

from thinwire.app.config.config import ConfigError
from thinwire.app.data.stream import TextStream
from thinwire.utils import array_file, confinement
from thinwire.utils.console.words import one_line

D = TypeVar("D")
_VERSION = 1


def write_file(data: object, path: Path) -> None:
    """Write the fields of a dataclass. Raises OSError."""
    arrays: dict[str, array_file.Array] = {}
    document = _to_json(data, arrays)
    array_file.write_file(path, array_file.serialize(_VERSION, document, arrays))


def read_file(path: Path, kind: type[D]) -> D:
    """Map a file that another machine has written. Raises ConfigError."""
    confinement.check(path)
    try:
        document, arrays = array_file.map_file(path, _VERSION)
        array_file.verify_file(path)
        data: D = _from_json(kind, document, arrays)
    # torch raises the last one for a shape that does not fit, and Python for deep nesting.
    except (OSError, ValueError, LookupError, TypeError, RuntimeError) as error:
        raise ConfigError(f"the file of samples {path} is damaged: {one_line(error)}") from None
    return data


def _to_json(value: Any, arrays: dict[str, array_file.Array]) -> Any:
    """Return a value with the names under which its tensors and bytes are added to ``arrays``."""
    name = str(len(arrays))
    if isinstance(value, TextStream):
        value = value.read(0, len(value))
    if isinstance(value, bytes):
        arrays[name] = np.frombuffer(value, np.uint8)
        return name
    if isinstance(value, Tensor):
        # The three channels of a gray image share their memory, and are sent once.
        stored = value[tuple(slice(None if stride else 1) for stride in value.stride())]
        arrays[name] = stored.numpy().reshape(-1)
        return [name, stored.shape, value.shape]
    if dataclasses.is_dataclass(value):
        # A field with a factory, such as a tally, only serves the reading of the files.
        fields = [x for x in dataclasses.fields(value) if x.default_factory is dataclasses.MISSING]
        return {field.name: _to_json(getattr(value, field.name), arrays) for field in fields}
    return value


def _from_json(kind: Any, value: Any, arrays: Mapping[str, np.ndarray]) -> Any:
    """Reverse ``_to_json`` for a value with the annotation ``kind``."""
    if value is not None and typing.get_origin(kind) in (types.UnionType, typing.Union):
        kind = typing.get_args(kind)[0]
    if kind is bytes:
        return arrays[value].tobytes()
    if kind is Tensor:
        name, stored_shape, shape = value
        with warnings.catch_warnings(action="ignore"):  # Mapped arrays are read-only.
            return torch.from_numpy(arrays[name]).view(stored_shape).expand(shape)
    if isinstance(kind, type) and dataclasses.is_dataclass(kind):
        hints = inspect.get_annotations(kind, eval_str=True)
        fields = msgspec.convert(value, dict[str, Any])
        return kind(**{name: _from_json(hints[name], x, arrays) for name, x in fields.items()})
    return msgspec.convert(value, kind)

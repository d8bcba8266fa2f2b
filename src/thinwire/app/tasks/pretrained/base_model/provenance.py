"""Identifies the base of a run, and records which run, step and base an export comes from.

An adapter fits only the weights that it was trained on. A model on the hub is identified by its
commit, and a folder by a digest of its tensors, which does not depend on the files that hold them.
"""

from __future__ import annotations

import functools
import re
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
import xxhash
from torch import Tensor

from thinwire.app.config.config import ConfigError
from thinwire.app.runs.migration import exports
from thinwire.app.runs.run_exports import RECORDED, read_card_metadata
from thinwire.models.files import Files, read
from thinwire.utils.console.bar import Bar
from thinwire.utils.console.errors import blame
from thinwire.utils.console.words import printable
from thinwire.utils.digest_cache import CachedDigest

_BLOCK = 1 << 24  # bytes that are hashed between two advances of the bar


def identify_model(source: str, previous: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """Return the ``commit`` or the ``digest`` of a model, as JSON values.

    Args:
        source: The model's folder or id.
        previous: An earlier result. Its digest is taken if the files have not been touched since.

    Raises:
        ConfigError: The model can't be read.
    """
    files = Files(source)
    with blame("--model.path", OSError, ValueError):
        folder = files.need("config.json").parent.resolve()
        if re.search(r"/models--[^/]+/snapshots/[^/]+$", folder.as_posix()):
            return {"commit": folder.name}
        weights = files.weights()
        paths = [files.need(name) for name in sorted({*weights.values()})]
        # The index decides which tensors of the files count.
        cached = CachedDigest(f"tensors {sorted(weights.items())}", paths)
        if previous and previous.get("stamp") == cached.stamp:
            return dict(previous)
        digest = cached.get()
        if digest is None:
            digest = _hash_weights(files, weights, cached.size)
            cached.put(digest)
    return {"digest": digest, "stamp": cached.stamp if cached.is_settled else None}


def _hash_weights(files: Files, weights: Mapping[str, str], size: int) -> str:
    digest = xxhash.xxh3_128()
    with Bar("checking the base model", size) as bar:
        hasher = functools.partial(_hash_tensor, bar)
        for name in sorted(weights):
            digest.update(name.encode() + read(files, {name: name}, weights, hasher)[name])
    return digest.hexdigest()


def _hash_tensor(bar: Bar, name: str, tensor: Tensor) -> bytes:
    digest = xxhash.xxh3_128()
    for block in tensor.flatten().view(torch.uint8).split(_BLOCK):
        digest.update(block.numpy().data)
        bar.advance(len(block))
    return digest.digest()


def check_base(source: str, recorded: Mapping[str, Any], subject: str) -> None:
    """Raise ConfigError unless ``source`` has the ``recorded`` identity, if there is one.

    ``subject`` names the run or the adapter in the message.
    """
    kind = next((kind for kind in ("commit", "digest") if kind in recorded), None)
    if kind is None:  # The adapters of other programs record none.
        return
    current = identify_model(source, recorded)
    if kind not in current:
        print(
            f"note: {subject} knows its base by a {kind}, with which {source} can't be compared",
            file=sys.stderr,
        )
    elif current[kind] != recorded[kind]:
        advice = "name the earlier weights with --model.path"
        if kind == "commit":
            name = "OWNER/NAME" if Path(source).exists() else Files(source).source
            advice += printable(f" {name}@{recorded[kind]}")
        raise ConfigError(
            f"the base model has changed: {source} does not have the weights that {subject} was "
            f"trained on; {advice}"
        )


def describe_base(source: str, previous: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """Return ``identify_model`` with the first ``file`` of the weights. Raises ConfigError.

    A commit may have two sets of weights, and without the hub, the cache decides which are read.
    """
    file = _find_first_file(source)
    return identify_model(source, previous) | {"file": file}


def _find_first_file(source: str) -> str:
    with blame("--model.path", OSError, ValueError):
        return min(Files(source).weights().values(), default="")


def check_weights_file(source: str, recorded: Mapping[str, Any], subject: str) -> None:
    """Raise ConfigError if ``source`` has two sets of weights, and a run has read the other."""
    with blame("--model.path", OSError, ValueError):
        trained = exports.find_former_weights(
            recorded,
            lambda: Files(source).find_hidden_weights(),
            lambda: identify_model(source, recorded),
        )
    # A digest covers the choice of the file, and ``check_base`` compares it.
    if {"commit", "file"} <= recorded.keys():
        current = describe_base(source, recorded)
        if current.get("commit") == recorded["commit"] and current["file"] != recorded["file"]:
            trained = recorded["file"]
    if trained:
        raise ConfigError(
            f"{subject} was trained on the weights of {printable(str(trained))}, but {source} also "
            f"has {_find_first_file(source)}, which is read now, as in transformers; copy the "
            "model without that file, and name the copy with --model.path"
        )


def check_adapter(adapter: str, source: str) -> None:
    """Raise ConfigError if an exported adapter has recorded another base than ``source``."""
    record = read_card_metadata(adapter)
    base = {name.removeprefix("base_"): record[name] for name in record if "base_" in name}
    if record:  # Otherwise another program has written it.
        check_weights_file(source, base, f"the adapter {adapter}")
    check_base(source, base, f"the adapter {adapter}")


def make_card_metadata(
    run: str,
    step: int,
    base: Mapping[str, Any],
    merged_into: str | None = None,
    held_in: str | None = None,
) -> dict[str, Any]:
    """Return the entries that the model card of an export records.

    The type of a quantized base is ``merged_into`` if the export has that instead of the original,
    and ``held_in`` if the export is an adapter for it.
    """
    identity = base.get("commit"), base.get("digest"), base.get("file")
    values = run, step, *identity, merged_into, held_in
    return {f"thinwire_{name}": value for name, value in zip(RECORDED, values, strict=True)}

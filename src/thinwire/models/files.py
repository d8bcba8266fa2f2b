"""The files of a pretrained model: in a folder, or on the Hugging Face hub, from where each is
fetched when it is first asked for."""

from __future__ import annotations

import collections
import contextlib
import functools
import json
import re
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import xxhash
from safetensors import SafetensorError, safe_open

from thinwire.models import hub
from thinwire.models.hub import HubError, describe_missing, fetch, has
from thinwire.models.ranged_file import RangedFile
from thinwire.utils import confinement, hub_cache

WHOLE, INDEX = "model.safetensors", "model.safetensors.index.json"
SHRUNK = "shrunk.safetensors"  # which transformers must not find: it would make up other layers
_OTHERS = ("pytorch_model.bin", "pytorch_model.bin.index.json", "tf_model.h5", "flax_model.msgpack")
PARTIAL = "thinwire-partial.json"
NAMED_WEIGHTS = "transformers_weights"  # in config.json: the file to take instead of the usual ones
_WEIGHTS_NAME = r"[^/\\]+\.safetensors(\.index\.json)?"


class NoWeights(ValueError):
    """A model has no weights at all. Its configuration still tells whether a run would fit."""


class Partial(NamedTuple):
    """Describes the checkpoint from which a joining machine has received its stages.

    Its folder has this as the file ``PARTIAL``, and each received tensor in ``tensor_file``.

    Attributes:
        names: The stored names of all tensors of the checkpoint.
        has_own_head: Whether the checkpoint stores other values for a head that is tied.
    """

    names: list[str]
    has_own_head: bool


def tensor_file(name: str, form: str = "") -> str:
    """Return the file of a received tensor: as stored, in "bfloat16", or in a quantized form."""
    return f"{xxhash.xxh3_64_hexdigest(f'{form} {name}'.encode())}.safetensors"


class Files:
    """The files of a pretrained model.

    Args:
        source: A folder, or the id of a model on the hub, which may end in ``@REVISION``.
        revision: A branch, tag or commit on the hub.
    """

    def __init__(self, source: str | Path, revision: str | None = None) -> None:
        confinement.check(source)
        self.source, self.revision = str(source), revision
        self._is_folder = Path(source).is_dir()
        if self._is_folder:
            confinement.check_links(Path(source))
        self._fetched: dict[str, Path | None] = {}  # The hub is not asked again for each tensor.
        if not self._is_folder and "@" in self.source and not Path(source).is_absolute():
            self.source, _, self.revision = self.source.partition("@")

    @functools.cached_property
    def commit(self) -> str | None:
        """The commit from which all files come; the revision as it is if that can't be resolved."""
        if self._is_folder:
            return None
        return hub_cache.resolve_commit(self.source, self.revision) or self.revision

    @functools.cached_property
    def partial(self) -> Partial | None:
        """None unless this folder holds only the stages of a joining machine."""
        if not self._is_folder or (path := self.find(PARTIAL)) is None:
            return None
        try:
            names, has_own_head = json.loads(path.read_bytes())
            return Partial([*map(str, names)], bool(has_own_head))
        except (ValueError, TypeError, RecursionError):
            raise ValueError(f"{path} is damaged; join the run again") from None

    def find(self, name: str) -> Path | None:
        """Return the local path of a file, or None if the model has no such file.

        Raises HubError, a one-line OSError, if the file can't be fetched.
        """
        if not self._is_folder:
            if name not in self._fetched:
                self._fetched[name] = fetch(self.source, name, self.commit)
            return self._fetched[name]
        path = Path(self.source) / name
        return path if path.is_file() else None

    def need(self, name: str) -> Path:
        """Like ``find``, but raise an error if the file is missing, since every model has it."""
        path = self.find(name)
        if path is None and self.partial:
            raise ValueError(
                f"{self.source} holds only the stages that thinwire join has received, not the "
                "whole model; use the starting machine, or name the whole model with --model.path"
            )
        if path is None and self._has("adapter_config.json"):
            raise ValueError(
                f"{self.source} is an adapter without its model; train it further with thinwire "
                "finetune, or merge them with thinwire export --to hf or PEFT's merge_and_unload, "
                "and name the folder where you save that"
            )
        if path is None and self._is_folder:
            raise ValueError(f"{self.source} has no {name}, so it is not a model folder")
        if path is None:
            raise HubError(describe_missing(self.source, name))
        return path

    def find_first(self, *names: str) -> Path | None:
        """Return the first of these files that there is; None if the model has none of them.

        Without the hub one that the cache has will do, though the model may have one before it.
        Raises HubError where there is none in the cache either.
        """
        error: HubError | None = None
        for name in names:
            try:
                path = self.find(name)
            except HubError as found:
                error = found
                continue
            if path is not None:
                return path
        if error is not None:
            raise error
        return None

    def weights(self) -> dict[str, str]:
        """Return the file of each tensor, by the tensor's name. No weights are downloaded for it.

        As in transformers, a file that ``config.json`` names goes first, then a whole model, and
        then an index. Raises ValueError where there are no safetensors, or they are damaged.
        """
        if self._is_folder and self._has("adapter_config.json"):  # a classifier's holds its base
            raise ValueError(
                f"{self.source} has an adapter, which would be left out; merge it with thinwire "
                "export --to hf or PEFT's merge_and_unload, and name that folder"
            )
        if self.partial:
            return {name: tensor_file(name) for name in self.partial.names}
        if self._named_weights is not None:
            weights = self._list_tensors(self._named_weights)
            if weights is None:
                raise ValueError(f"{self.source} lacks {self._named_weights}, its {NAMED_WEIGHTS}")
            return weights
        for name in (WHOLE, INDEX, SHRUNK):
            try:
                weights = self._list_tensors(name)
            except HubError:
                # Without the hub, an index in the cache will do.
                if name == WHOLE and hub_cache.is_cached(self.source, INDEX, self.commit):
                    continue
                raise
            if weights is not None:
                return weights
        raise self._explain_no_weights()

    def find_hidden_weights(self) -> str | None:
        """Return an index, or else a whole model, that has other weights than ``weights`` takes.

        An earlier save may have left it. It counts only if the files that it names are there.
        """
        name = INDEX if self._has(INDEX) else WHOLE
        with contextlib.suppress(ValueError):  # Nothing can have been read from a damaged file.
            weights = self._list_tensors(name)
            if weights and weights != self.weights() and all(map(self._has, {*weights.values()})):
                return name
        return None

    @functools.cached_property
    def _named_weights(self) -> str | None:
        """The file of weights, or their index, that ``config.json`` names, if it does."""
        try:
            name = json.loads(self.need("config.json").read_bytes()).get(NAMED_WEIGHTS)
        except (OSError, ValueError, AttributeError, RecursionError):  # Loading it reports that.
            return None
        if name is not None and not re.fullmatch(_WEIGHTS_NAME, str(name)):
            raise ValueError(
                f"{self.source}: {NAMED_WEIGHTS} in config.json is {name!r}, but must name a "
                "safetensors file or its index in the same folder"
            )
        return None if name is None else str(name)

    def has_vision_config(self) -> bool:
        """Return whether the model's configuration has a vision tower, without transformers."""
        return json.loads(self.need("config.json").read_bytes()).get("vision_config") is not None

    def open_remote(self, name: str) -> RangedFile | None:
        """Open a safetensors file that the cache lacks, or has in part; None for any other."""
        if self._is_folder or name in self._fetched:
            return None
        try:
            return hub.open_remote(self.source, name, self.commit)
        except SafetensorError as error:
            raise ValueError(
                f"{self.source}: {name} is not a valid safetensors file: {error}"
            ) from None

    def check_access(self) -> None:
        """Raise HubError if the hub refuses the weights, before it is known which are needed."""
        if self._is_folder:
            return
        with contextlib.suppress(NoWeights):  # That is reported after the memory verdict.
            shards = sorted({*self.weights().values()})
            # A machine that has some tensors may have all that it needs, and then needs no hub.
            cached = (hub_cache.has_any_part(self.source, name, self.commit) for name in shards)
            if shards and not any(cached):
                hub.check_access(self.source, shards[0], self.commit)

    def fetch_shards(self, shards: Iterable[str], is_export: bool = False) -> None:
        """Download these whole files of weights together, before they are read."""
        self.fetch_weights(dict.fromkeys(shards), is_export)

    def fetch_tensors(self, names: Iterable[str], is_export: bool = False) -> None:
        """Download the tensors with these stored names together, before they are read."""
        self.fetch_weights(self.group_by_shard(names), is_export)

    def fetch_weights(self, wanted: hub.Wanted, is_export: bool = False) -> None:
        """Download what the cache lacks, which an export announces. Raises HubError."""
        if not self._is_folder:
            lacking = {shard: wanted[shard] for shard in wanted if shard not in self._fetched}
            hub.fetch_weights(self.source, lacking, self.commit, is_export)

    def group_by_shard(self, names: Iterable[str]) -> hub.Wanted:
        """Return stored names by their shard, with None for a shard that has no other tensors."""
        file_of = self.weights()
        counts = collections.Counter(file_of.values())
        groups: dict[str, set[str]] = {}
        for name in names:
            groups.setdefault(file_of[name], set()).add(name)
        return {shard: x if len(x) < counts[shard] else None for shard, x in groups.items()}

    def _list_tensors(self, name: str) -> dict[str, str] | None:
        """Return the result of ``weights`` for an index or a whole model; None if it is missing."""
        if name.endswith(".json"):
            index = self.find(name)
            return None if index is None else self._read_index(index)
        remote = self.open_remote(name)
        if remote is not None:
            return dict.fromkeys(remote.keys(), name)
        path = self.find(name)
        if path is None:
            return None
        with open_tensors(path) as file:
            return dict.fromkeys(file.keys(), name)

    def _read_index(self, index: Path) -> dict[str, str]:
        try:
            file_of = json.loads(index.read_text(encoding="utf-8"))["weight_map"]
            weights = {str(name): str(file) for name, file in file_of.items()}
        except (ValueError, KeyError, AttributeError, TypeError, RecursionError):
            raise ValueError(f"{self.source}: {index.name} is damaged") from None
        for file in weights.values():
            if Path(file).name != file:
                raise ValueError(
                    f"{self.source}: {index.name} names {file}, which is outside the model"
                )
        return weights

    def _explain_no_weights(self) -> ValueError:
        other = next((name for name in _OTHERS if self._has(name)), None)
        if other is not None:
            return ValueError(
                f"{self.source} has its weights in {other}, which can't be read safely here; save "
                "it again with transformers: from_pretrained, then save_pretrained"
            )
        return NoWeights(f"{self.source} has no weights: there is neither {WHOLE} nor {INDEX}")

    def _has(self, name: str) -> bool:
        """Return whether there is such a file, which is not fetched for that."""
        if self._is_folder:
            return self.find(name) is not None
        return has(self.source, name, self.commit)


def open_tensors(path: Path) -> Any:
    """Return a safetensors file; raises ValueError where it is none."""
    try:
        return open_any_size(path)
    except (SafetensorError, OSError) as error:
        raise ValueError(f"{path} is not a valid safetensors file: {error}") from None


def open_any_size(path: Path) -> Any:
    """Like ``safe_open``, but also for a file that is larger than RAM and swap.

    A file is mapped if possible, since mapped tensors take no memory that the system can't reclaim.
    """
    # torch maps the whole file as writable, which the system refuses unless it could hold a copy.
    with contextlib.suppress(RuntimeError, MemoryError, OSError):
        return safe_open(path, framework="pt")
    # The backend "pread" of safetensors would hold the GIL, and so stop this process's heartbeat.
    return open_ranged(path)


def open_ranged(path: Path) -> RangedFile:
    """Open a local safetensors file without mapping it. Raises SafetensorError."""
    return RangedFile(functools.partial(_read_range, path))


def _read_range(path: Path, start: int, size: int) -> bytearray:
    content = bytearray(max(0, min(size, path.stat().st_size - start)))
    with path.open("rb") as file:
        file.seek(start)
        file.readinto(content)
    return content


def read(
    files: Files,
    names: Mapping[str, str],
    weights: Mapping[str, str],
    take: Callable[[str, Any], Any] = lambda name, tensor: tensor.clone(),
) -> dict[str, Any]:
    """Read tensors from the files of a model.

    Only the files that hold one of the tensors are opened. Tensors on the hub are downloaded.

    Args:
        files: The files of the model.
        names: The stored name of each tensor, by the name that it gets in the result.
        weights: The result of ``files.weights()``.
        take: Converts each tensor, which may stay mapped from its file until it is copied.
    """
    of_file: dict[str, list[str]] = {}
    for name, stored in names.items():
        of_file.setdefault(weights[stored], []).append(name)
    tensors = {}
    for file, wanted in of_file.items():
        files.fetch_weights({file: [names[name] for name in wanted]})
        for name in wanted:
            # An open file keeps every tensor that was read from it in memory.
            with _open_shard(files, file) as content:
                try:
                    tensors[name] = take(name, content.get_tensor(names[name]))
                except SafetensorError as error:
                    path = Path(files.source, file)
                    raise ValueError(f"{path}: {error}, though its index says so") from None
    return tensors


def _open_shard(files: Files, name: str) -> Any:
    remote = files.open_remote(name)
    if remote is not None:
        return remote
    path = files.need(name) if files.partial else files.find(name)
    if path is None:
        raise ValueError(f"{files.source}: {name} is missing, which its index names")
    return open_tensors(path)

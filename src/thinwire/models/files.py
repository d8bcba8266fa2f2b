"""The files of a pretrained model: in a folder, or on the Hugging Face hub, from where each is
fetched when it is first asked for."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from safetensors import SafetensorError, safe_open

from thinwire.models.hub import HubError, fetch, has, nowhere

WHOLE, INDEX = "model.safetensors", "model.safetensors.index.json"
SHRUNK = "shrunk.safetensors"  # which transformers must not find: it would make up other layers
_OTHERS = ("pytorch_model.bin", "pytorch_model.bin.index.json", "tf_model.h5", "flax_model.msgpack")


class Files:
    """The files of a pretrained model.

    Args:
        source: A folder, or the id of a model on the hub, which may end in ``@REVISION``.
        revision: A branch, tag or commit on the hub.
    """

    def __init__(self, source: str | Path, revision: str | None = None) -> None:
        self.source, self.revision = str(source), revision
        self._is_folder = Path(source).is_dir()
        if not self._is_folder and "@" in self.source and not Path(source).is_absolute():
            self.source, _, self.revision = self.source.partition("@")

    def find(self, name: str) -> Path | None:
        """Where a file lies on this machine; None if the model has none of that name.

        Raises HubError, an OSError of one line, where it can't be fetched.
        """
        if not self._is_folder:
            return fetch(self.source, name, self.revision)
        path = Path(self.source) / name
        return path if path.is_file() else None

    def need(self, name: str) -> Path:
        """As ``find``, of a file that every model has: without it there is none."""
        path = self.find(name)
        if path is None and self._has("adapter_config.json"):
            raise ValueError(
                f"{self.source} is an adapter without its model; merge them with PEFT's "
                "merge_and_unload, and name the folder where you save that"
            )
        if path is None and self._is_folder:
            raise ValueError(f"{self.source} has no {name}, so that it is no model's folder")
        if path is None:
            raise HubError(nowhere(self.source, name))
        return path

    def first(self, *names: str) -> Path | None:
        """The first of these files that there is; None if the model has none of them.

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
        """The file of each tensor, by the tensor's name. Raises ValueError where there are no
        safetensors, or they are damaged."""
        if self._is_folder and self._has("adapter_config.json"):  # a classifier's holds its base
            raise ValueError(
                f"{self.source} has an adapter, which would be left out; merge it with thinwire "
                "export --to hf or PEFT's merge_and_unload, and name that folder"
            )
        path = self.first(INDEX, WHOLE) or self.find(SHRUNK)
        if path is None:
            raise ValueError(self._why_none())
        if path.name == INDEX:
            return self._indexed(path)
        with opened(path) as file:
            return dict.fromkeys(file.keys(), path.name)

    def _indexed(self, index: Path) -> dict[str, str]:
        try:
            file_of = json.loads(index.read_text(encoding="utf-8"))["weight_map"]
            weights = {str(name): str(file) for name, file in file_of.items()}
        except (ValueError, KeyError, AttributeError, TypeError, RecursionError):
            raise ValueError(f"{self.source}: {INDEX} is damaged") from None
        for file in weights.values():
            if Path(file).name != file:
                raise ValueError(f"{self.source}: {INDEX} names {file}, which is no file of it")
        return weights

    def _why_none(self) -> str:
        other = next((name for name in _OTHERS if self._has(name)), None)
        if other is not None:
            return (
                f"{self.source} has its weights in {other}, which only code of another kind can "
                "read safely; save it anew with transformers: from_pretrained, then save_pretrained"
            )
        return f"{self.source} has no weights: there is neither {WHOLE} nor {INDEX}"

    def _has(self, name: str) -> bool:
        """Whether there is such a file, which is not fetched for that."""
        if self._is_folder:
            return self.find(name) is not None
        return has(self.source, name, self.revision)


def opened(path: Path) -> Any:
    """A safetensors file; raises ValueError where it is none."""
    try:
        return safe_open(path, framework="pt")
    except (SafetensorError, OSError) as error:
        raise ValueError(f"{path} is no intact safetensors file: {error}") from None


def read(
    files: Files,
    names: Mapping[str, str],
    weights: Mapping[str, str],
    take: Callable[[str, Any], Any] = lambda name, tensor: tensor.clone(),
) -> dict[str, Any]:
    """What ``take`` makes of tensors, which lie in the files until it copies them, by the names
    that they are to have; ``names``: the one that each has in the files.

    Only the files that hold one of them are opened, or fetched. ``weights`` is ``files.weights()``.
    """
    of_file: dict[str, list[str]] = {}
    for name, stored in names.items():
        of_file.setdefault(weights[stored], []).append(name)
    tensors = {}
    for file, wanted in of_file.items():
        path = files.find(file)
        if path is None:
            raise ValueError(f"{files.source}: {file} is missing, which its index names")
        for name in wanted:
            with opened(path) as content:  # anew, since what was read stays in memory until the end
                try:
                    tensors[name] = take(name, content.get_tensor(names[name]))
                except SafetensorError as error:
                    raise ValueError(f"{path}: {error}, though its index says so") from None
    return tensors

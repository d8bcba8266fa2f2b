"""Carries the tensors that a model's class does not load from its base into a merged export.

transformers leaves out the layers for multi-token prediction, for example. llama.cpp and vLLM count
them by ``config.json``, and fail if their tensors are missing.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from thinwire.app.config.config import Config, ConfigError
from thinwire.app.export.disk_needs import DiskNeeds
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.runs.stored_settings import is_kept
from thinwire.app.tasks.pretrained.base_model import base_files, provenance
from thinwire.app.tasks.pretrained.meta_model import wrap_model_errors
from thinwire.models._transformers_internals import match_names
from thinwire.models.dequantizing import Dequantized
from thinwire.models.files import Files

#: The entries of a configuration that count or enable the layers for multi-token prediction.
_MTP_SETTING = re.compile(r"num_(mtp|nextn)_\w+|mtp_num_\w*layers|use_mtp")
_MTP_TENSOR = re.compile(r"(^|[._])(mtp|nextn)[._]")
_BLOCK = re.compile(r"\blayers\.(\d+)\.")


class UnloadedTensors:
    """The tensors of a run's base that its model has no place for, under their stored names.

    Args:
        config: The settings of the run.
        folder: The run's folder.
        model: The merged model, without weights.
        dtype: The type of the export's weights. Default: the model's, or a wider stored one.

    Attributes:
        layout: A meta tensor for each of them, once they are fetched.

    Raises:
        ConfigError: The base is gone or damaged.
    """

    def __init__(self, config: Config, folder: Path, model: Any, dtype: torch.dtype | None) -> None:
        self._source = _find_base(config, folder)
        self._dtype = dtype or model.dtype
        self._is_dtype_given = dtype is not None
        with wrap_model_errors(self._source):
            self._stored = Dequantized(Files(self._source))
        # A tied head counts as loaded. A stale copy of it would untie the trained one.
        loaded = match_names(model, self._stored.names, model.state_dict())
        names = self._stored.names - {stored for stored, *_ in loaded}
        if self._stored.method is not None:  # These scales quantize activations.
            names = {name for name in names if not name.endswith("_scale")}
        self._names = sorted(names)
        self._sources = [stored for name in names for stored in self._stored.list_sources(name)]
        # The base of an adapter has been checked.
        self._unchecked_run = folder if names and config.lora.rank is None else None
        self.layout: dict[str, Tensor] = {}

    def add_needs(self, needs: DiskNeeds) -> None:
        """Count the download and the written bytes of these tensors. Raises ConfigError."""
        needs.add_download(self._source, self._sources)
        with wrap_model_errors(self._source):
            stored = base_files.read_headers(Files(self._source), self._sources)
        needs.written += self._dtype.itemsize * sum(math.prod(x.get_shape()) for x in stored)

    def fetch(self) -> None:
        """Download the tensors. Raises ConfigError, also if the base is not that of the run."""
        folder = self._unchecked_run
        if folder is not None:
            provenance.check_base(self._source, RunInfo.read_if_any(folder).base, str(folder))
        with wrap_model_errors(self._source):
            Files(self._source).fetch_tensors(self._sources, is_export=True)
        self.layout = {name: self._read_tensor(name).to("meta") for name in self._names}

    def iter_tensors(self) -> Iterator[tuple[str, Tensor]]:
        """Yield the tensors of ``layout``, one at a time."""
        for name in self.layout:
            yield name, self._read_tensor(name)

    def _read_tensor(self, name: str) -> Tensor:
        # Without a floating-point type, a mask of bytes is not taken for a quantized matrix.
        dtype = torch.float32 if name in self._stored.parts else torch.int64
        with wrap_model_errors(self._source):
            tensor = self._stored.read(name, dtype)
        # Old checkpoints have constants such as -1e9, which float16 can't hold.
        if not tensor.is_floating_point() or tensor.dim() == 0:
            return tensor
        is_wider = name not in self._stored.parts and tensor.element_size() > self._dtype.itemsize
        return tensor if is_wider and not self._is_dtype_given else tensor.to(self._dtype)


def _find_base(config: Config, folder: Path) -> str:
    """Return the base of a run. One that has trained all weights reads the hub for nothing else."""
    commit = RunInfo.read_if_any(folder).base.get("commit")
    if not (commit and is_kept(config.model.source)):
        return config.model.source
    trained = StoredRun(folder).read_config()
    if Path(trained.model.source).is_absolute():
        raise ConfigError(f"{trained.model.source} is gone")
    return f"{Files(trained.model.source).source}@{commit}"


def has_mtp_layers(names: Collection[str], hf_config: Any) -> bool:
    """Return whether unloaded tensors belong to layers for multi-token prediction."""
    blocks = getattr(hf_config.get_text_config(), "num_hidden_layers", 0)
    for name in names:
        block = _BLOCK.search(name)  # GLM and DeepSeek number them after the last block.
        if _MTP_TENSOR.search(name) or (block and int(block[1]) >= blocks):
            return True
    return False


def drop_mtp_layers(path: Path) -> bool:
    """Let a ``config.json`` name no layer for multi-token prediction; return whether it did."""
    dropped = []

    def reset_counts(section: dict[str, Any]) -> dict[str, Any]:
        for key, value in section.items():
            if _MTP_SETTING.fullmatch(key) and isinstance(value, int) and value:
                section[key] = False if isinstance(value, bool) else 0
                dropped.append(key)
        return section

    settings = json.loads(path.read_bytes(), object_hook=reset_counts)
    if dropped:
        path.write_bytes(json.dumps(settings, indent=2).encode() + b"\n")
    return bool(dropped)

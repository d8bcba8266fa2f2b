"""Encodes each image once with the frozen vision tower, and keeps its rows in the user's cache."""

from __future__ import annotations

import dataclasses
import gc
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import safetensors.torch
import torch
import xxhash
from torch import Tensor

from thinwire.app.config.config import Config, ConfigError, ResolvedConfig
from thinwire.app.data.images import chat_files
from thinwire.app.tasks.image_set import ImageSet, name_errors
from thinwire.app.tasks.pretrained.base_model.provenance import identify_model
from thinwire.app.tasks.pretrained.image_chats.processor import Processor, read_settings
from thinwire.app.tasks.pretrained.meta_model import build_meta_model, wrap_model_errors
from thinwire.app.tasks.pretrained.tokens import Tokenizer
from thinwire.models.files import Files
from thinwire.models.images import tower
from thinwire.models.images.inserting import Rows
from thinwire.models.images.table import ImageTable
from thinwire.utils import devices
from thinwire.utils.console.bar import tracked
from thinwire.utils.console.errors import blame
from thinwire.utils.console.words import counted
from thinwire.utils.disk import write_atomically
from thinwire.utils.products import find_fastest_dtype
from thinwire.utils.units import bytes_text


def choose_row_dtype(config: Config) -> torch.dtype:
    """Return the dtype of the stored rows, which is that of the embedding that they replace."""
    return torch.float32 if config.model.dtype == "float32" else torch.bfloat16


def choose_tower_dtype(config: Config, fastest: str | None) -> str:
    """Return the name of the dtype in which the tower runs on a device with a ``fastest`` one."""
    # Towers overflow float16.
    is_narrow = fastest == "bfloat16" and config.model.dtype != "float32"
    return "bfloat16" if is_narrow else "float32"


def count_row_bytes(config: Config, table: ImageTable, images: Sequence[int]) -> int:
    """Return the bytes that the rows of some images take on disk."""
    tokens = sum(len(table.get_layout(image)) for image in images)
    return tokens * table.interface.row_values * choose_row_dtype(config).itemsize


class RowStore:
    """A folder with a file for each image, which all runs on the same tower share.

    A file appears only when it is whole, so encoding resumes wherever it was stopped.
    """

    def __init__(self, config: Config, images: ImageSet) -> None:
        self._config = config
        self._images = images
        base = identify_model(config.model.source)
        key = (
            base.get("commit") or base["digest"],
            read_settings(config.model.files, images.options),
            choose_row_dtype(config),
        )
        name = xxhash.xxh3_64_hexdigest(repr(key).encode())
        try:
            self.folder = chat_files.find_image_cache() / f"rows-{name}"
            self.folder.mkdir(exist_ok=True)
        except OSError as error:
            raise ConfigError(chat_files.describe_cache_error(error)) from None

    def _locate(self, image: int) -> Path:
        file = self._images.files[image]
        # The same file gives other pixels if its transparency is overlooked.
        suffix = "-converted" if file.is_converted else ""
        return self.folder / f"{file.digest}{suffix}.safetensors"

    def has_rows(self, image: int) -> bool:
        """Return whether an image has been encoded, and its file is whole."""
        try:
            with safetensors.safe_open(self._locate(image), "pt"):
                return True
        except (OSError, safetensors.SafetensorError):
            return False

    def read_rows(self, image: int) -> Rows:
        """Return the rows of an image. They are read each time, so that RAM does not fill up."""
        fault = "the encoding of an image is gone; resume the run to encode it again"
        with blame(fault, OSError, safetensors.SafetensorError):
            return safetensors.torch.load_file(self._locate(image))

    def encode(self, images: Sequence[int], device: torch.device) -> None:
        """Load the tower, encode some images, and free the tower again. Raises ConfigError."""
        needed = count_row_bytes(self._config, self._images.table, images)
        free = shutil.disk_usage(self.folder).free
        if needed > free:
            raise ConfigError(
                f"the encoded images need {bytes_text(needed)} in {self.folder.parent}, where "
                f"{bytes_text(free)} are free; name another folder with THINWIRE_CACHE, or lower "
                "--data.max-pixels"
            )
        # The random numbers of a run must not depend on whether its images were cached.
        with torch.random.fork_rng(devices=[]):
            self._run_tower(images, device)
        gc.collect()
        devices.release_memory(device)

    def _run_tower(self, images: Sequence[int], device: torch.device) -> None:
        config = self._config
        source = config.model.source
        dtype = choose_tower_dtype(config, find_fastest_dtype(device))
        unquantized = dataclasses.replace(config.model, dtype=dtype)
        model = build_meta_model(ResolvedConfig.freeze(config, model=unquantized))
        with wrap_model_errors(source):
            tower.load_tower(model, self._images.table.interface.weights, Files(source), device)
        tokenizer = Tokenizer.from_config(config).hf
        processor = Processor(config.model.files, tokenizer, self._images.options)

        def upload(x: Tensor) -> Tensor:
            return x.to(device, getattr(torch, dtype) if x.is_floating_point() else x.dtype)

        for image in tracked(f"encoding {counted(len(images), 'new image')}", images, len(images)):
            inputs = self._process(processor, image)
            arguments = tower.capture_arguments(model, {n: upload(x) for n, x in inputs.items()})
            is_image = inputs["input_ids"] == self._images.table.interface.placeholder
            self._write_rows(image, tower.extract_rows(arguments, is_image))

    def _process(self, processor: Processor, image: int) -> dict[str, Any]:
        file = self._images.files[image]
        with name_errors(file):
            (text,), inputs = processor.process([chat_files.decode_image(file)])
            if text != self._images.table.get_layout(image).text:
                raise ValueError("the processor gives it other tokens than others of its size")
        return inputs

    def _write_rows(self, image: int, rows: Rows) -> None:
        dtype = choose_row_dtype(self._config)
        with name_errors(self._images.files[image]):
            if not all(x.isfinite().all() for x in rows.values()):
                raise ValueError("the vision tower gives values that are not finite")
        tensors = {name: x.to(dtype, copy=True).contiguous() for name, x in rows.items()}
        try:
            write_atomically(self._locate(image), safetensors.torch.save(tensors))
        except OSError as error:
            raise ConfigError(chat_files.describe_cache_error(error)) from None

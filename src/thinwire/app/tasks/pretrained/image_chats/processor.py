"""Loads the processor of a model that sees, and limits the pixels that it makes of an image."""

from __future__ import annotations

import dataclasses
import importlib
import json
import math
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from thinwire.app.config.config import ConfigError
from thinwire.app.config.model_kind import read_model_json
from thinwire.app.runs.chat_setup import PixelLimit
from thinwire.models._transformers_internals import find_processor_class
from thinwire.models.files import Files
from thinwire.models.loading import load_config
from thinwire.utils.console.words import one_line

_FILES = ("preprocessor_config.json", "processor_config.json")
#: Processors round sizes to whole patches, so they may exceed the limit by this factor.
_SLACK = 1.1
_TILING = ("do_image_splitting", "crop_to_patches", "do_pan_and_scan")
_SOFT_TOKENS = (1120, 560, 280, 140, 70)  # Gemma 4's processor accepts no other numbers.
_MOST_TILES = 4  # along a side, as in every release of Idefics3 and SmolVLM


@dataclasses.dataclass(frozen=True)
class SeenSize:
    """The size to which a processor brings an image, or each of its ``tiles``."""

    width: int
    height: int
    tiles: int = 1

    @property
    def pixels(self) -> int:
        """The pixels of all tiles."""
        return self.tiles * self.width * self.height

    def __str__(self) -> str:
        size = f"{self.width} × {self.height}"
        return size if self.tiles == 1 else f"{self.tiles} tiles of {size}"


class Processor:
    """The processor of a model, without its parts for video and sound, which need torchvision.

    Args:
        source: The model's folder or id.
        tokenizer: Its tokenizer of the transformers library, to which a processor may add tokens.
        options: The settings of the image processor that replace the stored ones.

    Raises:
        ConfigError: The model has no processor that can be loaded.
    """

    def __init__(self, source: str, tokenizer: Any, options: Mapping[str, Any] | None = None):
        self._folder = Files(source).need("config.json").parent
        if not any((self._folder / name).is_file() for name in _FILES):
            raise ConfigError(
                f"the chats have images, but {source} has no processor for them; copy "
                f"{' or '.join(_FILES)} from the model that it was made of"
            )
        try:
            hf_config = load_config(source)
            self.hf = self._load(hf_config, tokenizer, options or {})
            #: The text that a chat template writes for an image.
            self.token = str(self.hf.image_token)
        except Exception as error:  # noqa: BLE001  whatever is wrong with its files
            reason = f"can't be loaded: {one_line(error)}"
            if isinstance(error, ImportError) and not _has_torchvision():
                reason = "needs torchvision on this machine; pip install torchvision"
            raise ConfigError(f"the image processor of {source} {reason}") from None
        #: The tower of Mistral 3 has no positions for a longer side.
        self._tower_side = getattr(getattr(hf_config, "vision_config", None), "image_size", None)

    def _load(self, hf_config: Any, tokenizer: Any, options: Mapping[str, Any]) -> Any:
        import transformers
        from transformers.processing_utils import ProcessingKwargs, TextKwargs

        known = ProcessingKwargs.__annotations__ | TextKwargs.__annotations__
        if "return_text_replacement_offsets" not in known:
            raise ValueError("images need a newer transformers; pip install -U transformers")
        settings, _ = transformers.ProcessorMixin.get_processor_dict(self._folder)
        kind = find_processor_class(hf_config, settings.get("processor_class"))
        lenient: Any = type(kind.__name__, (kind,), {"check_argument_for_proper_class": _accept})
        parts = dict.fromkeys(kind.get_attributes())
        parts |= {"tokenizer": tokenizer, "image_processor": self._load_image_processor(options)}
        return lenient.from_dict(settings | parts)

    def _load_image_processor(self, options: Mapping[str, Any]) -> Any:
        from transformers.models.auto.image_processing_auto import AutoImageProcessor

        # With Pillow, the pixels do not depend on whether torchvision is installed.
        return AutoImageProcessor.from_pretrained(
            self._folder, backend="pil", trust_remote_code=False, **options
        )

    def set_options(self, options: Mapping[str, Any]) -> None:
        """Take other ``options`` than those that were given so far."""
        self.hf.image_processor = self._load_image_processor(options)

    def process(self, images: Sequence[Any], words: str = "a") -> tuple[list[str], dict[str, Any]]:
        """Return the text for each image, and the model's inputs with ``words`` around each."""
        inputs = dict(
            self.hf(
                text=[self.token.join([words] * (len(images) + 1))],
                images=[[*images]],
                return_tensors="pt",
                add_special_tokens=False,
                return_text_replacement_offsets=True,
                input_data_format="channels_first",  # It would be guessed wrong for a thin image.
            )
        )
        (places,) = inputs.pop("text_replacement_offsets", [()])
        if len(places) != len(images):
            raise ValueError(
                "its processor does not tell the tokens of an image in this release of transformers"
            )
        return [place["replacement"] for place in places], inputs

    def read_seen_size(self, inputs: Mapping[str, Any]) -> SeenSize | None:
        """Return the size of the one image in a result of ``process``, if the inputs show it."""
        values = inputs["pixel_values"]
        if values.dim() > 3 and values.shape[-3] == 3:
            return SeenSize(values.shape[-1], values.shape[-2], math.prod(values.shape[:-3]))
        if "image_grid_thw" in inputs:
            _, rows, columns = inputs["image_grid_thw"][0].tolist()
        elif "image_position_ids" in inputs:
            columns, rows = (inputs["image_position_ids"][0].amax(0) + 1).tolist()
        else:
            return None
        # The positions of some processors count merged patches, so the values give the side.
        frames = getattr(self.hf.image_processor, "temporal_patch_size", 1)
        side = math.isqrt(values.shape[-1] // (3 * frames))
        return SeenSize(columns * side, rows * side)

    def limit_pixels(self, limit: PixelLimit) -> tuple[dict[str, Any], int]:
        """Take the first options that keep a limit, or else those that come nearest to it.

        Resizing the images instead would not help where a processor resizes them again, and an
        export would not know of it.

        Returns:
            The options, and the pixels that a large image gets with them if these are too many.
        """
        most = limit.max_pixels
        side = math.isqrt(2 * most)
        large = make_blank_image(side, side)
        settings = self._load_image_processor({}).to_dict()
        if limit.raise_pixels:
            for options in _iter_higher_options(settings, most, self._tower_side):
                if self._try_options({}, large) < self._try_options(options, large) <= most:
                    return options, 0
        tried = []
        for options in [{}, *_iter_lower_options(settings, most)]:
            pixels = self._try_options(options, large)
            if pixels <= _SLACK * most:
                return options, 0
            tried.append((options, pixels))
        options, pixels = min(tried, key=lambda pair: pair[1])
        self.set_options(options)
        return options, pixels

    def _try_options(self, options: Mapping[str, Any], image: Any) -> int:
        """Take ``options``, and return the pixels that an image gets with them."""
        self.set_options(options)
        frames = getattr(self.hf.image_processor, "temporal_patch_size", 1)
        return int(self.process([image])[1]["pixel_values"].numel() // (3 * frames))

    def has_higher_options(self) -> bool:
        """Return whether any options give an image more pixels than the present ones."""
        settings = self.hf.image_processor.to_dict()
        return any(_iter_higher_options(settings, sys.maxsize, self._tower_side))


def _accept(*_: Any) -> None:
    """Let a processor take None for a part."""


def _has_torchvision() -> bool:
    from transformers.utils.import_utils import is_torchvision_available

    return bool(is_torchvision_available())


def _read_size(settings: Mapping[str, Any]) -> tuple[dict[str, int], int | None]:
    """Return the entries of a processor's size, and the side of its tiles if it has any."""
    size = {name: x for name, x in dict(settings.get("size") or {}).items() if x}
    return size, dict(settings.get("max_image_size") or {}).get("longest_edge")


def _make_area_options(size: Mapping[str, int], limit: int) -> dict[str, Any]:
    """Return the options for a processor whose size has areas, despite their names."""
    least = min(size["shortest_edge"], limit)
    areas = {"shortest_edge": least, "longest_edge": limit}
    # The files of some models have the other two names, which go before the size.
    return {"size": areas, "min_pixels": least, "max_pixels": limit}


def _list_edges(limit: int, tile: int | None) -> range:
    """Return the lengths that are tried for the longest edge of an image, the greatest first."""
    side = math.isqrt(limit)
    step = tile or max(1, side // 16)
    return range(side // step * step, step, -step)


def _iter_higher_options(
    settings: Mapping[str, Any], limit: int, tower_side: Any
) -> Iterator[dict[str, Any]]:
    """Yield options that may raise the pixels of an image processor, the highest first."""
    size, tile = _read_size(settings)
    longest = size.get("longest_edge")
    if longest and "shortest_edge" in size:
        if longest < limit:
            yield _make_area_options(size, limit)
    elif longest and tile:
        for edge in range(_MOST_TILES * tile, longest, -tile):
            yield {"size": {"longest_edge": edge}, "do_image_splitting": True}
    elif longest and isinstance(tower_side, int):
        edges = [tower_side] if tower_side**2 <= limit else _list_edges(limit, None)
        yield from ({"size": {"longest_edge": edge}} for edge in edges if edge > longest)
    own_tokens = settings.get("max_soft_tokens", math.inf)
    yield from ({"max_soft_tokens": tokens} for tokens in _SOFT_TOKENS if tokens > own_tokens)


def _iter_lower_options(settings: Mapping[str, Any], limit: int) -> Iterator[dict[str, Any]]:
    """Yield options that may lower the pixels of an image processor, the mildest first."""
    size, tile = _read_size(settings)
    longest = size.get("longest_edge", 0)
    if "shortest_edge" in size and longest > limit:
        yield _make_area_options(size, limit)
    for edge in _list_edges(limit, tile):
        if edge < longest:
            yield {"size": size | {"longest_edge": edge}}
    # llama.cpp's converter knows no switch for tiles, and goes by the size.
    one_tile = {"size": size | {"longest_edge": tile}} if tile else {}
    yield from ({name: False, **one_tile} for name in _TILING if settings.get(name))
    own_tokens = settings.get("max_soft_tokens", 0)
    yield from ({"max_soft_tokens": tokens} for tokens in _SOFT_TOKENS if tokens < own_tokens)


def make_blank_image(width: int, height: int) -> Any:
    """Return an image that gets the same tokens as any other of its size."""
    # Some models drop the tiles that are all zeros, as padding.
    return importlib.import_module("PIL.Image").new("RGB", (width, height), "white")


def read_settings(source: str, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the files that decide what becomes of an image, with the processor's ``options``.

    A run's copy of these files, which has its options already, gives the same result.
    """
    settings = {name: read_model_json(source, name) for name in ("config.json", *_FILES)}
    image_processor, processor = (settings[name] for name in _FILES)
    if image_processor:
        image_processor.update(options)
    processor.get("image_processor", {}).update(options)
    return settings


def write_options(options: Mapping[str, Any], folder: Path) -> None:
    """Change the processor in a folder, so that it treats images as a run has done."""
    settings = read_settings(str(folder), options)
    for name in _FILES:
        if options and settings[name]:
            text = json.dumps(settings[name], indent=2)
            (folder / name).write_text(f"{text}\n", encoding="utf-8")

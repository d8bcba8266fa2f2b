"""Loads the processor of a model that sees, and limits the pixels that it makes of an image."""

from __future__ import annotations

import importlib
import json
import math
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from thinwire.config.config import ConfigError
from thinwire.models._transformers_internals import find_processor_class
from thinwire.models.files import Files
from thinwire.models.loading import load_config
from thinwire.utils.console.words import one_line

_FILES = ("preprocessor_config.json", "processor_config.json")
#: Processors round sizes to whole patches, so they may exceed the limit by this factor.
_SLACK = 1.1
_TILING = ("do_image_splitting", "crop_to_patches", "do_pan_and_scan")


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
            self.hf = self._load(load_config(source), tokenizer, options or {})
            #: The text that a chat template writes for an image.
            self.token = str(self.hf.image_token)
        except Exception as error:  # noqa: BLE001  whatever is wrong with its files
            reason = f"can't be loaded: {one_line(error)}"
            if isinstance(error, ImportError) and not _has_torchvision():
                reason = "needs torchvision on this machine; pip install torchvision"
            raise ConfigError(f"the image processor of {source} {reason}") from None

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

    def limit_pixels(self, limit: int) -> tuple[dict[str, Any], int]:
        """Take the first options that keep a limit, or else those that come nearest to it.

        Shrinking the images instead would not help where a processor enlarges them again, and an
        export would not know of it.

        Returns:
            The options, and the pixels that a large image gets with them if these are too many.
        """
        side = math.isqrt(2 * limit)
        large = make_blank_image(side, side)
        tried = []
        for options in [{}, *_iter_options(self.hf.image_processor.to_dict(), limit)]:
            self.set_options(options)
            frames = getattr(self.hf.image_processor, "temporal_patch_size", 1)
            pixels = self.process([large])[1]["pixel_values"].numel() // (3 * frames)
            if pixels <= _SLACK * limit:
                return options, 0
            tried.append((options, pixels))
        options, pixels = min(tried, key=lambda pair: pair[1])
        self.set_options(options)
        return options, pixels


def _accept(*_: Any) -> None:
    """Let a processor take None for a part."""


def _has_torchvision() -> bool:
    from transformers.utils.import_utils import is_torchvision_available

    return bool(is_torchvision_available())


def _iter_options(settings: Mapping[str, Any], limit: int) -> Iterator[dict[str, Any]]:
    """Yield options that may lower the pixels of an image processor, the mildest first."""
    size = {name: x for name, x in dict(settings.get("size") or {}).items() if x}
    longest = size.get("longest_edge", 0)
    if "shortest_edge" in size and longest > limit:  # Despite their names, these can be areas.
        least = min(size["shortest_edge"], limit)
        areas = {"shortest_edge": least, "longest_edge": limit}
        # Files of earlier releases have the other two names, which go before the size.
        yield {"size": areas, "min_pixels": least, "max_pixels": limit}
    side = math.isqrt(limit)
    tile = dict(settings.get("max_image_size") or {}).get("longest_edge")
    step = tile or max(1, side // 16)
    for edge in range(side // step * step, step, -step):
        if edge < longest:
            yield {"size": size | {"longest_edge": edge}}
    # llama.cpp's converter knows no switch for tiles, and goes by the size.
    one_tile = {"size": size | {"longest_edge": tile}} if tile else {}
    yield from ({name: False, **one_tile} for name in _TILING if settings.get(name))
    tokens = settings.get("max_soft_tokens", 0)
    while tokens > 70:  # This is the least that transformers accepts.
        tokens //= 2
        yield {"max_soft_tokens": tokens}


def make_blank_image(width: int, height: int) -> Any:
    """Return an image that gets the same tokens as any other of its size."""
    # Some models drop the tiles that are all zeros, as padding.
    return importlib.import_module("PIL.Image").new("RGB", (width, height), "white")


def read_settings(source: str) -> list[bytes]:
    """Return the files of a model that decide what becomes of an image, apart from its weights."""
    config = Files(source).need("config.json")
    return [path.read_bytes() for path in (config, *map(config.with_name, _FILES)) if path.exists()]


def write_options(options: Mapping[str, Any], folder: Path) -> None:
    """Change the processor in a folder, so that it treats images as a run has done."""
    for path in (folder / name for name in _FILES):
        if options and path.is_file():
            settings = json.loads(path.read_bytes())
            section = settings if path.name == _FILES[0] else settings.get("image_processor", {})
            section |= options
            path.write_text(json.dumps(settings, indent=2) + "\n", encoding="utf-8")

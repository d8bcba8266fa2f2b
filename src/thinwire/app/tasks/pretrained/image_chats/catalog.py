"""Lists the images of some chats with their tokens, for which no weights are needed."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import msgspec
import xxhash

import thinwire
from thinwire.app.config.config import Config, ConfigError
from thinwire.app.data.images import chat_files
from thinwire.app.data.record import IMAGE_MARK, ImageFile, Record
from thinwire.app.runs.chat_setup import PixelLimit
from thinwire.app.tasks.image_set import ImageSet, name_errors
from thinwire.app.tasks.pretrained.facts import load_facts
from thinwire.app.tasks.pretrained.image_chats.processor import (
    Processor,
    SeenSize,
    make_blank_image,
    read_settings,
)
from thinwire.app.tasks.pretrained.meta_model import (
    build_meta_model,
    drop_towers,
    has_vision_tower,
    load_hf_config,
)
from thinwire.app.tasks.pretrained.tokens import Tokenizer
from thinwire.models.flattening.trial import isolate_trial
from thinwire.models.images.table import ImageInterface, ImageLayout, ImageTable
from thinwire.models.images.trial import ImageTrial
from thinwire.utils.console.bar import tracked
from thinwire.utils.console.errors import blame
from thinwire.utils.console.words import counted, one_line, printable
from thinwire.utils.disk import write_atomically

_TRIED_IMAGES = 2  # The second shows whether an image depends on those before it.
_TRIED_CHARACTERS = 100
_ORDINARY_SIZE = (224, 224)  # of an image that every processor should take
_ROUNDED_SHARE = 0.8  # An image that keeps this share of its pixels was only rounded to patches.


@dataclasses.dataclass
class _Findings:
    """The results of trials, which are cached, since thousands of sizes take minutes.

    ``options`` and ``excess`` are the results of ``Processor.limit_pixels``. ``sizes`` has the
    index into ``layouts`` for the sizes that have been met, such as ``640x480``, and ``seen``
    has what the processor makes of them.
    """

    interface: ImageInterface
    options: Mapping[str, Any]
    excess: int
    can_raise: bool
    layouts: list[ImageLayout]
    sizes: dict[str, int]
    seen: dict[str, SeenSize]


def show_images(config: Config, tokenizer: Tokenizer, chats: Sequence[Record]) -> None:
    """Let a tokenizer write these ``chats`` with images, and give it their ``images``.

    Raises ConfigError if the model can't be trained on them.
    """
    if not chats:
        return
    if not has_vision_tower(load_hf_config(config)):
        raise ConfigError(f"{chats[0].where} {_describe_blindness(config)}")
    if not config.data.max_pixels:
        raise ConfigError("the run has left images out with --data.max-pixels 0, so it takes none")
    processor = Processor(config.model.files, tokenizer.hf)
    # The first chat that shows an image names it. Its ids do not depend on the order of the chats.
    by_digest = {file.digest: file for chat in reversed(chats) for file in chat.images}
    files = [by_digest[digest] for digest in sorted(by_digest)]
    tried = max(chats, key=lambda chat: min(len(chat.images), _TRIED_IMAGES))
    with isolate_trial():
        findings = _Examiner(config, processor, tried).find_layouts(files)
    numbers = [findings.sizes[_name_size(file)] for file in files]
    used = {number: index for index, number in enumerate(dict.fromkeys(numbers))}
    layouts = [findings.layouts[number] for number in used]
    with blame("--data.path", ValueError):
        table = ImageTable(findings.interface, layouts, [used[number] for number in numbers])
    notes = [*_describe_sizes(findings, files, config.data.max_pixels), *_describe_colours(files)]
    lend_images(config, tokenizer, ImageSet(table, files, findings.options, notes), processor)


def _describe_sizes(findings: _Findings, files: Sequence[ImageFile], limit: int) -> list[str]:
    """Return a note with the size at which an image is seen, unless all are seen in full."""
    shares = {}  # of the pixels that the shrunk images keep
    for file in files:
        pixels = file.width * file.height
        seen = findings.seen.get(_name_size(file))
        if seen and (seen.pixels < _ROUNDED_SHARE * pixels or seen.pixels <= limit < pixels):
            shares[file] = seen.pixels / pixels
    clauses = []
    if findings.excess:
        clauses.append(f"the processor can't make fewer than {findings.excess:,} pixels")
    if shares:
        file = min(shares, key=shares.__getitem__)
        clauses.append(
            f"the processor shrinks {counted(len(shares), 'image')}, and one of {file.width} × "
            f"{file.height} pixels is seen as {findings.seen[_name_size(file)]}"
        )
        advice = "raise it for small print, or if answers have coordinates in pixels"
        clauses.append(advice if findings.can_raise else "it has no setting for more pixels")
    return [f"with --data.max-pixels {limit}, {'; '.join(clauses)}"] if clauses else []


def _describe_colours(files: Sequence[ImageFile]) -> list[str]:
    """Return a note on the images that transformers would give other colours."""
    converted = [file for file in files if file.is_converted]
    if not converted:
        return []
    note = (
        f"transparency becomes white, and 16 bits are stretched to 8, in "
        f"{counted(len(converted), 'image')}, as in {converted[0].where}; transformers does "
        "neither, so convert images as the export's README.md shows"
    )
    return [printable(note)]


def lend_images(
    config: Config, tokenizer: Tokenizer, images: ImageSet, processor: Processor | None = None
) -> None:
    """Let a tokenizer write chats with ``images`` that have been listed already."""
    processor = processor or Processor(config.model.files, tokenizer.hf)
    template = None if config.data.chat_template else processor.hf.chat_template
    tokenizer.use_images(images, processor.token, template)


def find_unusable_images(
    config: Config, tokenizer: Tokenizer, chats: Sequence[Record]
) -> dict[str, str]:
    """Return why ``show_images`` would refuse some images of these chats, by their digests."""
    files = {file.digest: file for chat in chats for file in chat.images}
    if not files:
        return {}
    if not has_vision_tower(load_hf_config(config)):
        return dict.fromkeys(files, f"it {_describe_blindness(config)}")
    processor = Processor(config.model.files, tokenizer.hf)
    try:
        processor.limit_pixels(PixelLimit.from_config(config))
        processor.process([make_blank_image(*_ORDINARY_SIZE)])
    except Exception:  # noqa: BLE001  The fault is the model's, which ``show_images`` reports.
        return {}
    reasons = {}
    for size, file in {_name_size(file): file for file in files.values()}.items():
        try:
            processor.process([make_blank_image(file.width, file.height)])
        except (ValueError, ArithmeticError) as error:
            pixels = f"{file.width} × {file.height} pixels"
            reasons[size] = f"an image of {pixels} can't be used ({one_line(error)})"
    return {key: reasons[_name_size(x)] for key, x in files.items() if _name_size(x) in reasons}


def _describe_blindness(config: Config) -> str:
    return (
        f"has an image, but {config.model.path} has no vision tower; choose a model that sees, or "
        "leave columns of images out with --data.max-pixels 0"
    )


def _name_size(file: ImageFile) -> str:
    return f"{file.width}x{file.height}"


class _Examiner:
    """Tries a model and its processor on a ``chat``, unless an earlier command has done that."""

    def __init__(self, config: Config, processor: Processor, chat: Record) -> None:
        self._config = config
        self._processor = processor
        self._chat = chat

    def find_layouts(self, files: Sequence[ImageFile]) -> _Findings:
        """Return findings that have the sizes of all ``files``."""
        import transformers

        key = (
            read_settings(self._config.model.files, {}),
            self._processor.token,
            PixelLimit.from_config(self._config),
            len(self._chat.images) > 1,
            transformers.__version__,
            thinwire.__version__,
        )
        name = f"layouts-{xxhash.xxh3_64_hexdigest(repr(key).encode())}.json"
        try:
            stored = (chat_files.find_image_cache() / name).read_bytes()
            findings = msgspec.convert(json.loads(stored), _Findings)
        except (OSError, ValueError, TypeError):
            findings = self._try_chat()
        new = {_name_size(file): file for file in files if _name_size(file) not in findings.sizes}
        if new:
            self._add_sizes(findings, [*new.values()])
            with contextlib.suppress(OSError):  # The cache is only a shortcut here.
                text = json.dumps(findings, default=vars)
                write_atomically(chat_files.find_image_cache() / name, text)
        return findings

    @functools.cached_property
    def _trial(self) -> ImageTrial:
        model = build_meta_model(self._config)
        return ImageTrial(type(model), model.config, drop_towers(model)[1])

    @contextlib.contextmanager
    def _refusing_model(self) -> Iterator[None]:
        try:
            yield
        except ConfigError:
            raise
        except Exception as error:  # noqa: BLE001  An unusual model fails in any way.
            raise ConfigError(
                f"{self._config.model.path} can't be trained on images, by a trial on "
                f"{self._chat.where}: {one_line(error) or type(error).__name__}"
            ) from None

    def _try_chat(self) -> _Findings:
        """Refuse the model unless the chat's first words and images give its own results."""
        processor = self._processor
        with self._refusing_model():
            options, excess = processor.limit_pixels(PixelLimit.from_config(self._config))
        images = []
        alone = []
        for file in self._chat.images[:_TRIED_IMAGES]:
            with name_errors(file):
                images.append(chat_files.decode_image(file))
                alone.append(processor.process(images[-1:])[1])
        said = " ".join(IMAGE_MARK.sub("", message["content"]) for message in self._chat.content)
        # The processor would take a tag among the words for another image.
        words = " ".join(["a", *filter(str.isalpha, said.split())])[:_TRIED_CHARACTERS]
        with self._refusing_model():
            texts, chat = processor.process(images, words)
            interface = self._trial.find_interface(alone[0])
            layouts = [*map(self._trial.find_layout, texts, alone)]
            ids = processor.hf.tokenizer.encode(
                words.join(["", *texts, ""]), add_special_tokens=False
            )
            if ids != chat["input_ids"][0].tolist():
                raise ValueError("its processor changes the text around an image")
            table = ImageTable(interface, layouts, range(len(layouts)))
            self._trial.compare(table, alone, chat, load_facts(self._config).flattening)
        can_raise = processor.has_higher_options() or False in options.values()  # or tiles are off
        return _Findings(interface, options, excess, can_raise, [], {}, {})

    def _add_sizes(self, findings: _Findings, files: Sequence[ImageFile]) -> None:
        self._processor.set_options(findings.options)
        numbers: dict[bytes, int] = {}
        for file in tracked("measuring the images", files, len(files)):
            with name_errors(file):
                (text,), inputs = self._processor.process(
                    [make_blank_image(file.width, file.height)]
                )
            # Many sizes are resized to the same grid, which the inputs beside the pixels describe.
            grid = xxhash.xxh3_128()
            for x in inputs.values():
                grid.update(b"" if x.is_floating_point() else x.numpy().tobytes())
            if grid.digest() not in numbers:
                with self._refusing_model():
                    layout = self._trial.find_layout(text, inputs)
                if layout not in findings.layouts:
                    findings.layouts.append(layout)
                numbers[grid.digest()] = findings.layouts.index(layout)
            findings.sizes[_name_size(file)] = numbers[grid.digest()]
            if seen := self._processor.read_seen_size(inputs):
                findings.seen[_name_size(file)] = seen

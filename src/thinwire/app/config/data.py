"""``[data]``: which files are read, and how they become samples."""

from __future__ import annotations

import codecs
import contextlib
import dataclasses
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from thinwire.app.config.field import FRACTION, NOT_NEGATIVE, Bounds, PathKind, Role, setting
from thinwire.app.config.kinds import (
    CAUSAL,
    CLASSIFIER,
    IMAGE_CLASSIFIER,
    LANGUAGE,
    TEXTS,
    TOKEN_CLASSIFIER,
    VISION,
)
from thinwire.utils.console.errors import ConfigError


def _parse_weighted(entry: str) -> tuple[str, float]:
    path, _, weight = entry.rpartition(":")
    with contextlib.suppress(ValueError):
        if path and 0 < float(weight) < 1e12:
            return path, float(weight)
    raise ConfigError(f"--data.mix {entry}: write a path and a weight above 0, as chats.jsonl:3")


def _look_up_encoding(name: str) -> str:
    """Return Python's own name for an encoding. Raises ConfigError."""
    try:
        b"\xff".decode(name, "replace")  # This also refuses codecs such as zip and punycode.
    except (LookupError, ValueError):
        raise ConfigError(
            f"--data.encoding {name!r} is no encoding that Python knows; write a name such as "
            "cp1252, cp1250, cp932 or mac_roman"
        ) from None
    return codecs.lookup(name).name


#: The ``data.validation`` with which ``thinwire eval`` scores all of data that have no such split.
WHOLE = "<whole>"


@dataclass(frozen=True)
class DataConfig:
    path: str | None = setting(
        None,
        "A file, a folder, a pattern or a data set on the hub, with texts, tables or images. An "
        "ending such as #train[:500] selects rows. Default: the Python language reference",
        per_machine=True,
        resumable=True,
        path=PathKind.DATA,
    )
    format: str | None = setting(
        None,
        "The format of the files. Default: detected from their content",
        ("text", "csv", "tsv", "json", "jsonl", "parquet", "arrow", "xlsx"),
        tasks=(LANGUAGE, *TEXTS),
    )
    encoding: str | None = setting(
        None,
        "The encoding of data without a byte order mark, such as cp1252 or cp932. Default: UTF-8",
    )
    text: str | None = setting(
        None,
        "The column with the text or the conversation, or two columns such as question,answer. "
        "Default: detected from names and content",
        tasks=TEXTS,
    )
    label: str | None = setting(
        None,
        "The column with the class, or with the tags of words. Default: detected from names and "
        "content",
        tasks=(CLASSIFIER, TOKEN_CLASSIFIER, IMAGE_CLASSIFIER, VISION),
    )
    classes: tuple[str, ...] = setting(
        (),
        "A class; repeat the option for each, in the order of the model's outputs. Default: the "
        "model's own classes, else those in the data",
        tasks=(CLASSIFIER, TOKEN_CLASSIFIER),
    )
    loss: str = setting(
        "all",
        "The tokens that the loss counts: all, those of the assistant's messages, or those of the "
        "completion in rows with a prompt and a completion",
        ("all", "assistant", "completion"),
        tasks=(CAUSAL,),
        role=Role.RECIPE,
    )
    pack: bool = setting(
        True,
        "Pack several texts into one sample, without attention between them. With false, each "
        "text is a sample",
        tasks=(CAUSAL,),
        otherwise={"dpo": False},
        role=Role.RECIPE,
    )
    validation: float | str = setting(
        0.05,
        "The fraction of the training data to hold out for validation or, except for the built-in "
        "GPT, a path to validation data. With a pretrained text model, 0 turns validation off",
        bounds=FRACTION,
        per_machine=True,
        role=Role.RECIPE,
        path=PathKind.DATA,
    )
    seed: int = setting(0, "The seed that chooses the validation split", bounds=NOT_NEGATIVE)
    size: int | None = setting(
        None,
        "Resize images to this many pixels a side. Default: their common size, or the size that a "
        "pretrained model expects",
        tasks=(VISION, IMAGE_CLASSIFIER),
        bounds=Bounds(1, 4096),
    )
    augment: str = setting(
        "none",
        "With crop-flip, images are padded by 4 pixels, cropped at random, and flipped half of "
        "the time",
        ("none", "crop-flip"),
        tasks=(VISION,),
    )
    variants: int = setting(
        0,
        "The number of augmentations of each image that recur, one in each epoch, which delta "
        "needs. With 0 they are always new",
        tasks=(VISION,),
        bounds=Bounds(0, 1 << 20),
    )

    date: str | None = setting(
        None,
        "The date that chat templates write, as 2026-01-31. Default: the day on which a run begins",
        tasks=(CAUSAL, CLASSIFIER),
    )
    mix: tuple[str, ...] = setting(
        (),
        "A data set and its sampling weight, such as chats.jsonl:3; repeat the option for each",
        tasks=TEXTS,
        per_machine=True,
        resumable=True,
        path=PathKind.WEIGHTED_DATA,
    )
    chat_template: str | None = setting(
        None,
        "A Jinja chat template, or a file with one. It replaces the tokenizer's, and is exported",
        tasks=TEXTS,
        path=PathKind.FIRST_INPUT,
    )
    chat_template_kwargs: str | None = setting(
        None,
        "Arguments for the chat template, as JSON or as reasoning_effort=low,name=value. The "
        "exported template has them as its defaults",
        tasks=(CAUSAL,),
    )
    system: str | None = setting(
        None,
        "The system prompt of the chats and pairs that have none. Default: that of the adapter "
        "that is trained further; none turns it off",
        tasks=(CAUSAL,),
    )
    thinking: str | None = setting(
        None,
        "Whether chats are written with the template's thinking on or off. Default: on for chats "
        "with reasoning, and off for others",
        ("on", "off", "per-chat"),
        tasks=(CAUSAL,),
    )

    long_texts: str | None = setting(
        None,
        "How to handle a text of more than model.context tokens. Default: split, but truncate "
        "a conversation that is not packed",
        ("truncate", "split", "drop"),
        tasks=(CAUSAL,),
    )
    turns: str = setting(
        "each",
        "With each, every answer of a chat is trained behind the prompt that a chat program sends "
        "for it. With whole, a chat is written once, as TRL does",
        ("each", "whole"),
        tasks=(CAUSAL,),
    )
    own: bool = setting(
        False,
        "Each machine holds whole replicas, and trains on its own data, which never leaves it",
        tasks=(CAUSAL,),
    )
    max_pixels: int = setting(
        768 * 768,
        "About the most pixels that the model sees of an image in a chat. Exports keep the limit, "
        "and pass it on. With 0, columns of images are left out",
        tasks=(CAUSAL,),
        bounds=Bounds(0, 1 << 26),
    )
    raise_pixels: bool = setting(
        False,
        "Take the image processor's largest setting within `max_pixels`, also above its own. "
        "Giving `max_pixels` turns this on",
        tasks=(CAUSAL,),
    )
    is_sampled: bool | None = setting(
        None, "Whether the job trains nothing, and only looks at the data", is_fact=True
    )
    unanswered: bool | None = setting(
        None, "Whether rows without an answer are read as questions, to be answered", is_fact=True
    )
    #: If the paths name a run's copy of its data, its folder and that of the originals; no setting.
    copied_from: Sequence[str] = dataclasses.field(default=(), compare=False, repr=False)
    #: With ``own``, the number of targets in each sample of each replica; no setting.
    own_targets: Sequence[Sequence[int]] = dataclasses.field(default=(), compare=False, repr=False)
    #: With ``own``, the ``Rotation`` of each replica as JSON values; no setting.
    own_rotations: Sequence[Any] = dataclasses.field(default=(), compare=False, repr=False)
    #: The hashes of the records that a run holds out, whatever the seed says; no setting.
    pinned: Sequence[int] = dataclasses.field(default=(), compare=False, repr=False)
    #: Whether the run has begun, so that earlier runs do not change its splits; no setting.
    is_split: bool = dataclasses.field(default=False, compare=False, repr=False)
    #: The digests that the same files had in a stored run, before a mend of reading; no setting.
    earlier_digests: Sequence[str] = dataclasses.field(default=(), compare=False, repr=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "classes", tuple(self.classes))  # JSON has lists
        entries = re.sub(r"(:[0-9.]+), *", "\\1\n", "\n".join(self.mix))  # also a.csv:3,b.csv:1
        object.__setattr__(self, "mix", tuple(entries.splitlines()))
        # Neither TOML nor a tokenizer takes a lone surrogate.
        if re.search("[\ud800-\udfff]", self.system or ""):
            raise ConfigError("the system prompt is not UTF-8; set another with --data.system")
        if self.encoding is not None:
            object.__setattr__(self, "encoding", _look_up_encoding(self.encoding))

    @property
    def weights(self) -> dict[str, float]:
        """The weight of each data set; 1 of ``path``, unless it is in the mix."""
        return ({self.path: 1.0} if self.path else {}) | dict(map(_parse_weighted, self.mix))

    @property
    def held_out(self) -> float:
        """The fraction that is kept for validation; 0 where another path is validated on."""
        return self.validation if isinstance(self.validation, int | float) else 0.0

    @property
    def validation_path(self) -> str | None:
        """The other path that is validated on, if there is one."""
        return self.validation if isinstance(self.validation, str) and not self.is_whole else None

    @property
    def takes_sample(self) -> bool:
        """Whether nothing is trained, so that a sample of a large training split is enough."""
        return bool(self.is_sampled) or self.is_whole

    @property
    def is_whole(self) -> bool:
        """Whether the data are only evaluated, so that all of them are validation samples."""
        return self.validation == WHOLE

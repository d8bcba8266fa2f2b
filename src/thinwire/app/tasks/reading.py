"""Builds the requests that read a run's texts, for every model and for ``thinwire data``."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

from thinwire.app.config.config import CAUSAL, KINDS, SEQ2SEQ, TOKEN_CLASSIFIER, Config, DataConfig
from thinwire.app.data.columns import Wanted
from thinwire.app.data.large import Request
from thinwire.app.data.rows import Field


def make_gpt_data_request(data: DataConfig) -> Request:
    """Return the request for the texts of the built-in GPT."""
    assert data.path is not None
    columns = Wanted(labelled=False, plain=True)
    # Its validation text is held in memory, which data that are large enough to be stored exceed.
    fraction = DataConfig().held_out if data.is_whole else data.held_out
    return Request(
        data.path, columns, data.format, fraction=fraction, seed=data.seed, encoding=data.encoding
    )


def make_hf_data_request(config: Config, classes: Sequence[str] | None = None) -> Request:
    """Return the request for the texts of a pretrained model that already has ``classes``."""
    data = config.data
    kind = KINDS[config.model.kind]
    assert data.path is not None
    labelled = kind not in (CAUSAL, SEQ2SEQ)
    columns = Wanted(
        data.text,
        data.label if labelled else None,
        labelled,
        answers=data.loss == "assistant" or kind == SEQ2SEQ,
        tagged=kind == TOKEN_CLASSIFIER,
        pairs=kind == SEQ2SEQ,
        completions=data.loss == "completion" or config.train.dpo,
        has_classes=bool(classes),
        preferences=config.train.dpo,
        joins_pairs=config.train.dpo and data.loss == "completion",
        system=data.system or "",
        images=_wants_images(config),
        copied_from=data.copied_from,
        unanswered=bool(data.unanswered) and not config.train.dpo,
    )
    return Request(
        data.path,
        columns,
        data.format,
        validation=data.validation_path,
        known=tuple(classes or ()),
        fraction=data.held_out,
        seed=data.seed,
        encoding=data.encoding,
    )


def why_field_unused(field: Field) -> str:
    """Return why a field of messages is lost if only their contents are used."""
    return "only the contents of messages are used"


def _wants_images(config: Config) -> bool | None:
    """Return the value of ``Wanted.images``."""
    if KINDS[config.model.kind] != CAUSAL or config.train.dpo:
        return None
    if not config.data.max_pixels:
        return False
    if config.data.text and config.model.path:  # A model of text then reads only these columns.
        from thinwire.models.files import Files

        with contextlib.suppress(OSError, ValueError, AttributeError):  # Loading it reports these.
            return Files(config.model.files).has_vision_config()
    return True

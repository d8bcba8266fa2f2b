"""Keeps the base's files in a run's folder, with the changes that the run makes to them."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from thinwire.app.config.config import CAUSAL, CLASSIFIER, KINDS, TEXTS, Config, ConfigError
from thinwire.app.config.spelling import KEPT
from thinwire.app.runs import migration
from thinwire.app.runs.chat_setup import PixelLimit
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_settings import BASE_DEFAULTS
from thinwire.app.tasks.image_set import ImageSet
from thinwire.app.tasks.pretrained.base_model import base_files
from thinwire.app.tasks.pretrained.chats.template_defaults import add_defaults, read_defaults
from thinwire.app.tasks.pretrained.hf_tokenizer import load_hf_tokenizer
from thinwire.app.tasks.pretrained.image_chats.processor import Processor, write_options
from thinwire.app.tasks.pretrained.meta_model import (
    build_meta_model,
    has_vision_tower,
    load_hf_config,
    untie_head,
)
from thinwire.app.tasks.pretrained.tokens import Tokenizer
from thinwire.utils.console.wrapping import to_stderr
from thinwire.utils.disk import patiently, write_json


def save_base_files(
    config: Config,
    classes: Sequence[str],
    folder: Path,
    arguments: Mapping[str, Any] | None = None,
    images: ImageSet | None = None,
) -> None:
    """Copy the base's files but its weights into a run's folder, with the run's classes and chat
    template, so that the run can be exported when the base is gone.

    ``arguments`` become the template's defaults. They are None unless chats are trained.
    """
    is_outdated = (folder / KEPT).exists() and migration.has_outdated_model_files(folder)
    if (folder / KEPT).exists() and not is_outdated:
        return
    source = choose_source(config, folder)
    folder.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=folder, prefix=".") as temporary:
        (staging := Path(temporary, KEPT)).mkdir()
        base_files.copy_processor_files(source, staging)
        trained = load_hf_config(config, classes)
        if images is not None:
            write_options(images.options, staging)
            PixelLimit.from_config(config).write(staging)
        # A machine that has joined does not get the adapter with which the run begins.
        elif has_vision_tower(trained) and not RunInfo.read_if_any(folder).folder_id:
            _keep_inherited_limit(config, staging)
        if KINDS[config.model.kind] == CAUSAL:
            # Some constructors draw random numbers, on which the dropout of a seed depends.
            model = build_meta_model(config)
            untie_head(model, config)
            trained = model.config
        base_files.copy_config(source, trained, staging)
        if KINDS[config.model.kind] == CLASSIFIER:
            pad = getattr(trained.get_text_config(), "pad_token_id", None)
            base_files.write_pad_token(Tokenizer.from_config(config).hf, pad, staging)
        if config.data.chat_template is not None or arguments is not None:
            tokenizer = Tokenizer.from_config(config)
            if config.data.chat_template is not None or arguments:
                write_json(staging / BASE_DEFAULTS, read_defaults(tokenizer.hf.chat_template))
                template = add_defaults(tokenizer.hf.chat_template, arguments or {})
                base_files.write_chat_template(template, staging)
            if tokenizer.end_of_turn is not None:  # A base model stops only at the end of a text.
                base_files.add_stop_token(tokenizer.end_of_turn, trained, staging)
        try:
            if is_outdated:
                migration.renew_model_files(folder, staging)
            else:
                patiently(staging.rename, folder / KEPT)
        except OSError:
            if not (folder / KEPT).exists():  # else a machine that shares the folder was first
                raise


def choose_source(config: Config, folder: Path) -> str:
    """Return where the run in ``folder`` has its configuration and tokenizer in the base's layout.

    Other programs expect that layout. A run's copy without it only stands in for a base that is
    gone or has changed.
    """
    if migration.has_own_model_layout(folder):
        with contextlib.suppress(ConfigError):
            if _has_base_config(config) and _has_base_tokenizer(config):
                return config.model.source
    return config.model.files


def _has_base_config(config: Config) -> bool:
    base = load_hf_config(config, source=config.model.source)
    kept = load_hf_config(config)
    base.id2label = kept.id2label
    base.label2id = kept.label2id
    return bool(base.to_diff_dict() == kept.to_diff_dict())


def _has_base_tokenizer(config: Config) -> bool:
    if KINDS[config.model.kind] not in TEXTS:
        return True
    base = load_hf_tokenizer(config.model.source)
    kept = load_hf_tokenizer(config.model.files)
    return bool(base.chat_template == kept.chat_template and base.get_vocab() == kept.get_vocab())


def _keep_inherited_limit(config: Config, kept: Path) -> None:
    """Let a run on text keep the limit of the export that it begins with, if that has one."""
    limit = PixelLimit.of_export(config.lora.adapter or config.model.source)
    if limit is None or KINDS[config.model.kind] != CAUSAL:
        return
    if config.data.max_pixels:  # It is the same, unless the user has given another.
        limit = PixelLimit.from_config(config)
    limit.write(kept)
    try:
        processor = Processor(config.model.files, Tokenizer.from_config(config).hf)
        write_options(processor.limit_pixels(limit)[0], kept)
    except ConfigError as error:  # Training on text needs no processor.
        to_stderr(f"thinwire: note: the exported processor will lack the pixel limit: {error}")

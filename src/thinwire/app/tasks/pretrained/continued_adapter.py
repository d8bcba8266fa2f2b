"""Reads the weights of ``lora.adapter`` as the values with which a run begins."""

from __future__ import annotations

import contextlib
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from thinwire.app.config.config import KINDS, TEXTS, Config, ConfigError
from thinwire.app.config.model_kind import read_model_json
from thinwire.app.data.conversations import ASSISTANT, USER
from thinwire.app.runs import migration, run_exports
from thinwire.app.runs.adapter_config import MERGE
from thinwire.app.runs.base_config import find_differing_entry
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.tasks.pretrained.adapters import ADAPTER_FILE, PEFT_PREFIX, ROWS_SUFFIX
from thinwire.app.tasks.pretrained.base_model import provenance
from thinwire.app.tasks.pretrained.base_tensors import read_base_tensor
from thinwire.app.tasks.pretrained.chats.probes import make_message
from thinwire.app.tasks.pretrained.chats.spans import common_prefix_length
from thinwire.app.tasks.pretrained.hf_tokenizer import load_hf_tokenizer
from thinwire.app.tasks.pretrained.model import Pretrained, build_unsplit_model
from thinwire.app.tasks.pretrained.tokens import Tokenizer
from thinwire.models import token_rows
from thinwire.models.files import Files, open_tensors
from thinwire.models.stored_weights import plain_name
from thinwire.utils.console.screen import notify
from thinwire.utils.console.words import one_line, printable

_TOKENIZER_CONFIG = "tokenizer_config.json"
#: Tokenizers may differ in how they treat capitals, digits, blanks and accents.
_TRIAL = "A trial of 2026 words:\n  de\u0301j\u00e0 vu, \u65e5\u672c."


def load_adapter_weights(config: Config, classes: Sequence[str]) -> dict[str, Tensor]:
    """Return the first value of each tensor that the run trains, by its name in a checkpoint.

    Raises:
        ConfigError: The adapter can't be read, or a part of it would be lost.
    """
    source = config.lora.adapter
    assert source is not None
    provenance.check_adapter(source, config.model.source)
    _check_tokenizer(config, source)
    model = build_unsplit_model(config, config.lora, classes)
    try:
        stored = _read_adapter_file(source)
        changes = _pop_token_deltas(model, stored, source)
        return _select_trained(model, changes | _convert_peft_names(model.module, stored))
    except ConfigError:
        raise
    except (OSError, ValueError) as error:
        raise ConfigError(f"the adapter {source}: {one_line(error)}") from None


def note_edited_base(config: Config) -> None:
    """Say if ``lora.adapter`` comes from a run whose base had another ``config.json``."""
    run = run_exports.find_owner(Path(str(config.lora.adapter)))
    kept = run and StoredRun(run).kept_files
    if not (run and kept) or migration.has_own_model_layout(run):
        return
    entry = find_differing_entry(read_model_json(kept), read_model_json(config.model.files), True)
    if entry:
        notify(
            f"note: {config.lora.adapter} was trained with another {printable(entry)} than "
            f"config.json of {config.model.path} has now; the earlier file is in {kept}"
        )


def _check_tokenizer(config: Config, source: str) -> None:
    """Raise ConfigError if an adapter's tokenizer gives other tokens than its base's.

    The run takes the base's, and only the template from the adapter.
    """
    if KINDS[config.model.kind] not in TEXTS or not read_model_json(source, _TOKENIZER_CONFIG):
        return
    base = Tokenizer.from_config(config).hf
    try:
        own = load_hf_tokenizer(source, config.model.files)
    except ConfigError:  # The adapter has only some files of a tokenizer.
        return
    own_ids = _encode_trial(own, base.chat_template)
    base_ids = _encode_trial(base, base.chat_template)
    if own_ids == base_ids:
        return
    start = common_prefix_length(own_ids, base_ids)
    own_token = "".join(own.convert_ids_to_tokens(own_ids[start : start + 1]))
    base_token = "".join(base.convert_ids_to_tokens(base_ids[start : start + 1]))
    raise ConfigError(
        f"the tokenizer of the adapter {source} writes {own_token!r} where that of its base writes "
        f"{base_token!r}; give --model.path a copy of the base with the adapter's tokenizer files"
    )


def _encode_trial(tokenizer: Any, template: Any) -> list[int]:
    """Return the tokens of a short chat or, if ``template`` writes none, of a text with its end."""
    chat = [make_message(role, _TRIAL) for role in (USER, ASSISTANT, USER, ASSISTANT)]
    tokenizer.chat_template = template
    # A template may raise any error, which the run reports for its own chats.
    with contextlib.suppress(Exception):
        return [*tokenizer.apply_chat_template(chat, return_dict=True)["input_ids"]]
    return [*tokenizer(_TRIAL + (tokenizer.eos_token or ""))["input_ids"]]


def _read_adapter_file(source: str) -> dict[str, Tensor]:
    path = Files(source).find(ADAPTER_FILE)
    if path is None:
        raise ValueError(f"it has no {ADAPTER_FILE}; save it again with PEFT's save_pretrained")
    with open_tensors(path) as file:
        return {name: file.get_tensor(name) for name in [*file.keys()]}


def _pop_token_deltas(
    model: Pretrained, stored: dict[str, Tensor], source: str
) -> dict[str, Tensor]:
    """Remove PEFT's trainable token rows from ``stored``, and return their deltas from the base."""
    indices: Any = read_model_json(source, "adapter_config.json").get("trainable_token_indices")
    changes: dict[str, Tensor] = {}
    seen = set()
    for path, layer in token_rows.iter_layers(model.base):
        if layer.token_changes in seen:  # PEFT stores the rows of tied layers with the embedding.
            continue
        seen.add(layer.token_changes)
        values = torch.zeros(layer.token_changes.shape)
        changes[f"{path}.{token_rows.CHANGES}"] = values
        rows = stored.pop(f"{PEFT_PREFIX}{path}{ROWS_SUFFIX}", None)
        if rows is None:
            continue
        ids = indices
        if isinstance(indices, dict):
            ids = next((tokens for name, tokens in indices.items() if path.endswith(name)), None)
        trainable = layer.token_ids.tolist()
        if not ids or not {*ids} <= {*trainable} or rows.shape != (len(ids), values.shape[1]):
            raise ValueError("its trainable tokens do not fit the model, or --lora.tokens")
        before = read_base_tensor(model, f"{path}.weight", layer.weight)[ids]
        values[[trainable.index(token) for token in ids]] = rows.float() - before.float()
    return changes


def _convert_peft_names(peft_model: Any, stored: dict[str, Tensor]) -> dict[str, Tensor]:
    """Return the tensors under the names, and in the layout, in which PEFT would load them."""
    import peft

    loaded: dict[str, Tensor] = {}

    def capture_state(module: Any, state: dict[str, Tensor], *others: Any) -> None:
        loaded.update(state)
        state.clear()  # The model has no memory for them.

    with (
        peft_model.register_load_state_dict_pre_hook(capture_state),
        warnings.catch_warnings(action="ignore"),
    ):
        try:
            peft.set_peft_model_state_dict(peft_model, stored)
        except KeyError as error:
            raise ValueError(f"it lacks {error.args[0]}") from None
    return {name.removeprefix(PEFT_PREFIX): tensor for name, tensor in loaded.items()}


def _select_trained(model: Pretrained, loaded: dict[str, Tensor]) -> dict[str, Tensor]:
    """Return the tensors that the run trains, after checking that the others change nothing."""
    tensors = model.base.state_dict(keep_vars=True)
    trained = model.named_tensors([model.only_stage])
    names = {id(tensor): name for name, tensor in trained.items()}
    values = {}
    for name, value in loaded.items():
        expected = tensors.get(name)
        if expected is None:
            raise ValueError(f"it has {name}, which is not trained here; {MERGE}")
        if expected.shape != value.shape:
            raise ValueError(
                f"its {plain_name(name)} has the shape {tuple(value.shape)}, but this base and "
                f"these data need {tuple(expected.shape)}; check them, or {MERGE}"
            )
        if not value.isfinite().all():
            raise ValueError(f"its {name} has values that are not finite")
        if id(expected) in names:
            values[names[id(expected)]] = value
        elif not _is_unchanged(model, name, value):
            raise ValueError(f"it has changed {name}, which is frozen here; {MERGE}")
    if missing := trained.keys() - values.keys():
        raise ValueError(f"it lacks {min(missing)}")
    return values


def _is_unchanged(model: Pretrained, name: str, value: Tensor) -> bool:
    if ".lora_" in name:  # as in a vision tower that has seen no image
        return ".lora_A." in name or not value.any()
    # PEFT saves the whole matrix beside the adapter of an embedding.
    return torch.equal(read_base_tensor(model, name, value).to(value.dtype), value)

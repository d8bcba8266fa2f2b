"""Writes a fine-tuned model as transformers, PEFT and llama.cpp read it."""

from __future__ import annotations

import contextlib
import dataclasses
import importlib.util
import itertools
import json
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load, save, save_file
from torch import Tensor

from thinwire.app.config.config import (
    CAUSAL,
    KINDS,
    SEQ2SEQ,
    Config,
    ConfigError,
    LoraConfig,
)
from thinwire.app.config.llama_cpp import CONVERTER, can_export, find_converter
from thinwire.app.config.requests import Reason
from thinwire.app.config.spelling import BACKUP, BASE_ROWS
from thinwire.app.export import gguf, unloaded
from thinwire.app.export.disk_needs import DiskNeeds
from thinwire.app.export.gguf import hf_converter, llama_quantize
from thinwire.app.export.gguf.families import build_converter
from thinwire.app.export.gguf.modelfile import write_modelfile
from thinwire.app.export.gguf.server_defaults import pin_templates
from thinwire.app.export.gguf.tensors import MergedTensors
from thinwire.app.export.trained import SAVED_INFIX, TrainedModel
from thinwire.app.runs.adapter_config import parse_layout
from thinwire.app.tasks.pretrained.adapters import (
    ADAPTER_FILE,
    PEFT_PREFIX,
    ROWS_SUFFIX,
    find_new_layers,
    is_within_layers,
)
from thinwire.app.tasks.pretrained.base_model import base_files
from thinwire.app.tasks.pretrained.base_model.kept_files import choose_source
from thinwire.app.tasks.pretrained.chats.chat_setup import load_chat_setup
from thinwire.app.tasks.pretrained.meta_model import (
    build_meta_model,
    dropout_rates,
    load_hf_config,
    wrap_model_errors,
)
from thinwire.app.tasks.pretrained.model import Pretrained, build_unsplit_model
from thinwire.app.tasks.pretrained.tokens import Tokenizer
from thinwire.models.dequantizing import read_quantization
from thinwire.models.files import SHRUNK, WHOLE, Files
from thinwire.models.loading import classifies
from thinwire.models.shrinking.layers import LAYOUT
from thinwire.models.tensor_files import write_tensors
from thinwire.utils.console.errors import blame
from thinwire.utils.console.words import listed, shell_line
from thinwire.utils.disk import patiently

_SHARD_BYTES = 5 * 10**9


def export_run(
    config: Config,
    weights: Mapping[str, Tensor],
    form: str,
    folder: Path,
    out: Path,
    dtype: torch.dtype | None = None,
    as_held: bool = True,
    converted_bits: float = 0.0,
) -> None:
    """Write the run in ``folder`` to ``out``, as a model of transformers or an adapter of PEFT.

    A model is written block by block, in ``dtype`` if that is given. With ``as_held``, its base is
    rounded as in the run. The disk must also have ``converted_bits`` for each weight, which the
    caller will write beside the model.

    Raises:
        ConfigError: The base that the run is merged into is gone, or a disk has too little space.
    """
    out.mkdir(parents=True, exist_ok=True)
    if config.lora.rank is not None:  # A run that goes on may delete its checkpoint during a merge.
        weights = dict(weights)
    if form == "adapter":
        _write_adapter(config, weights, folder, out)
        base = Files(config.model.source)
        is_local = Path(base.source).is_absolute()
        if (folder / BACKUP).exists() and is_local and not is_base_readable(base):
            _print_note("the whole base is not here; name your copy of it to load the adapter")
    else:
        _write_model(config, weights, folder, out, dtype, as_held, converted_bits)


def check_has_base(config: Config, folder: Path) -> None:
    """Raise ConfigError unless a run has an adapter, which can be merged into another base."""
    if config.lora.rank is None:
        raise ConfigError(f"{folder} has trained no adapter to merge; leave --merge-into out")


def check_gguf_exportable(
    config: Config, form: str, folder: Path, dtype: str | None = None
) -> None:
    """Raise ConfigError if a run's settings or family, or a missing program, rule out GGUF."""
    if KINDS[config.model.kind] != CAUSAL:
        raise ConfigError(
            f"--to {form} takes pretrained causal language models, but {folder} has trained a "
            f"{config.model.kind}"
        )
    hf_config = load_hf_config(config)
    if getattr(hf_config, LAYOUT, None):
        raise ConfigError(f"llama.cpp can't run the shrunk model of {folder}; use --to hf")
    if not can_export(hf_config.model_type):
        if form == gguf.ADAPTER:
            raise ConfigError(
                f"--to {form} does not support {hf_config.model_type} models; use --to gguf"
            )
        model = build_meta_model(config)
        hf_converter.check_converter(type(model).__name__, folder, dtype or "f16")
        return
    if form == gguf.ADAPTER and config.lora.rank is None:
        raise ConfigError(f"{folder} has trained all weights, no adapter; use --to gguf")
    if form == gguf.ADAPTER and config.lora.modules_to_save:
        raise ConfigError(
            f"{folder} has trained {config.lora.modules_to_save} whole, which an adapter of "
            "llama.cpp can't hold; use --to gguf"
        )
    is_tied = getattr(hf_config, "tie_word_embeddings", False)
    if form == gguf.ADAPTER and config.lora.tokens is not None and is_tied:
        raise ConfigError(
            f"{folder} has trained tokens of a tied embedding and head, which an adapter of "
            "llama.cpp can't hold; use --to gguf"
        )
    if importlib.util.find_spec("gguf") is None:
        raise ConfigError(f"--to {form} needs the gguf package; pip install 'thinwire[models]'")
    if dtype is not None and dtype in gguf.MIXED_TYPES:
        llama_quantize.find_llama_quantize(dtype)


def needs_hf_converter(config: Config) -> bool:
    """Return whether only llama.cpp's converter writes the family of a run as GGUF."""
    return not can_export(load_hf_config(config).model_type)


def needs_projector(config: Config) -> bool:
    """Return whether the base of a run has a vision tower, which its GGUF file leaves out."""
    return Files(config.model.files).has_vision_config()


def check_own_gguf(config: Config, folder: Path) -> None:
    """Raise ConfigError unless thinwire itself lays a run's GGUF file out, and knows its types."""
    if needs_hf_converter(config):
        raise ConfigError(f"thinwire does not write the family of {folder} as GGUF itself")
    check_gguf_exportable(config, gguf.MERGED, folder)


def estimate_gguf_sizes(config: Config, folder: Path, dtypes: Sequence[str]) -> list[int]:
    """Return the bytes of a run's GGUF files. Raises ConfigError unless thinwire writes them."""
    check_own_gguf(config, folder)
    from thinwire.app.export.gguf.writing import estimate_file_size

    if config.lora.rank is not None and not _may_merge_change_sizes(config):
        # PEFT would take seconds to add the adapters to a large model, and to merge them.
        config = dataclasses.replace(config.draft(), lora=LoraConfig())
    trained = open_trained_model(config, {}, folder)
    merged = MergedTensors(trained, build_converter(trained.skeleton.config))
    return [estimate_file_size(merged.layout, dtype, merged.list_mxfp4()) for dtype in dtypes]


def _may_merge_change_sizes(config: Config) -> bool:
    """Return whether a run's adapters may untie the head, or widen tensors of a quantized base."""
    if config.lora.modules_to_save or config.lora.tokens:
        return True
    with wrap_model_errors(config.model.source):
        return read_quantization(Files(config.model.source)) is not None


def describe_gguf_export(config: Config) -> str:
    """Return a line on how ``--to gguf`` will write the causal language model of a new run."""
    hf_config = load_hf_config(config)
    family = hf_config.model_type
    if getattr(hf_config, LAYOUT, None):
        return "note: there will be no GGUF export, since llama.cpp can't run a shrunk model"
    if can_export(family):
        try:
            build_converter(hf_config)
        except ConfigError as error:
            return f"note: there will be no GGUF export: {error}"
        return f"{Reason.EXPORT} thinwire writes {family} models as GGUF itself"
    script = f"llama.cpp's {CONVERTER}"
    if find_converter() is None:
        return f"note: a GGUF export of {family} needs {script}, which is not on PATH"
    return f"note: a GGUF export of {family} will call {script}"


def export_gguf(
    config: Config,
    weights: Mapping[str, Tensor],
    form: str,
    folder: Path,
    out: Path,
    dtype: str,
    as_held: bool = True,
) -> None:
    """Write the run in ``folder`` to ``out`` for llama.cpp, after ``check_gguf_exportable``.

    Raises:
        ConfigError: llama.cpp can't run the model, or the base that it is merged into is gone.
    """
    from thinwire.app.export.gguf.folder import write_gguf_folder

    source = choose_source(config, folder)
    if config.lora.rank is not None:  # A run that goes on may delete its checkpoint during a merge.
        weights = dict(weights)
    trained = open_trained_model(config, weights, folder, as_held)
    tokenizer = Tokenizer.of_run(config, folder)
    setup = load_chat_setup(config, folder, tokenizer)
    alpha = float(config.lora.alpha) if form == gguf.ADAPTER else None
    for note in write_gguf_folder(trained, tokenizer, setup, source, out, dtype, alpha):
        _print_note(note)


def convert_to_gguf(config: Config, folder: Path, merged: Path, out: Path, dtype: str) -> None:
    """Write the export ``merged`` of the run in ``folder`` to ``out`` with llama.cpp's converter.

    Raises:
        ConfigError: A program has failed.
    """
    tokenizer = Tokenizer.of_run(config, folder)
    setup = load_chat_setup(config, folder, tokenizer)
    if isinstance(setup.template, str):  # The converter copies it into the file.
        pinned = pin_templates({"default": setup.template}, tokenizer.hf, setup.system)
        base_files.write_chat_template(pinned["default"], merged)
    elif setup.template is not None:
        pinned = pin_templates(setup.template, tokenizer.hf, setup.system)
        base_files.write_chat_template(pinned, merged)
    path = out / f"model-{dtype}.gguf"
    notes = hf_converter.convert(merged, path, dtype)
    has_bos = tokenizer.adds_bos
    bos = tokenizer.hf.bos_token if has_bos else ""
    family = load_hf_config(config, source=str(merged)).model_type
    notes += write_modelfile(path, tokenizer, setup, family, bos)
    base_files.copy_licences(str(merged), out)
    for note in notes:
        _print_note(note)


def _write_model(
    config: Config,
    weights: Mapping[str, Tensor],
    folder: Path,
    out: Path,
    dtype: torch.dtype | None,
    as_held: bool,
    converted_bits: float,
) -> None:
    source = choose_source(config, folder)
    trained = open_trained_model(config, weights, folder, as_held)
    model, original = trained.skeleton, load_hf_config(config, source=source)
    is_whole = model.config.model_type == original.model_type
    is_shrunk = bool(getattr(model.config, LAYOUT, None))
    layout, tensors = trained.to_saved_format(dtype)
    if dtype is not None:
        layout = {name: x.to(dtype) if x.is_floating_point() else x for name, x in layout.items()}
    needs = DiskNeeds(out)
    needs.add_download(trained.base, trained.list_base_tensors(trained.layout))
    needs.written += base_files.count_processor_bytes(source)
    needs.written += sum(x.nbytes + int(x.numel() * converted_bits / 8) for x in layout.values())
    # A classifier has no use for the heads of its base, nor has a part of a model for the rest.
    others, failure = None, None
    if is_whole and not is_shrunk and not classifies(model):
        try:
            others = unloaded.UnloadedTensors(config, folder, model, dtype)
            others.add_needs(needs)
        except ConfigError as error:
            others = None
            failure = error
    needs.check()
    trained.fetch_base(trained.layout)
    if others is not None:
        try:
            others.fetch()
        except ConfigError as error:
            failure = error
        layout |= others.layout
        tensors = itertools.chain(tensors, others.iter_tensors())
    if is_shrunk:
        write_tensors(layout, tensors, out / SHRUNK)
        _print_note("the model is shrunk; tw.load(folder, 0, 1) reads it, from_pretrained does not")
    else:
        write_tensors(layout, tensors, out / WHOLE, shard_bytes=_SHARD_BYTES)
    _write_settings(model, original, source, out, dtype)
    has_mtp = others is not None and unloaded.has_mtp_layers(others.layout, model.config)
    if not has_mtp and unloaded.drop_mtp_layers(out / "config.json") and failure is not None:
        _print_note(
            "the export has no layers for multi-token prediction, since only the base has them "
            f"({failure})"
        )


def _write_settings(
    model: Any, original: Any, source: str, out: Path, dtype: torch.dtype | None
) -> None:
    """Write all files of a model but its weights; ``original`` is the configuration of its base."""
    for name, rate in dropout_rates(original).items():
        setattr(model.config, name, rate)  # the run's own is no part of the model
    model.config.dtype, model.config.architectures = dtype or model.dtype, [type(model).__name__]
    if model.can_generate():
        model.generation_config.save_pretrained(out)
    base_files.copy_processor_files(source, out)
    if model.config.model_type == original.model_type:
        base_files.copy_config(source, model.config, out, dtype=model.config.dtype)
    else:  # It is a part of the checkpoint.
        model.config.save_pretrained(out)


def _write_adapter(config: Config, weights: Mapping[str, Tensor], folder: Path, out: Path) -> None:
    source, base = choose_source(config, folder), Files(config.model.source)
    name = str(Path(base.source).absolute()) if Path(base.source).is_dir() else base.source
    revision = base.revision
    model: Any = None
    if KINDS[config.model.kind] not in (CAUSAL, SEQ2SEQ):  # Only a classifier changes its base.
        model = build_meta_model(config)
    is_readable = classifies(model) and is_base_readable(base)
    copies_base = is_readable and _needs_own_base(
        model.config, load_hf_config(config, source=config.model.source)
    )
    _check_adapter_space(config, weights, folder, out, copies_base)
    if classifies(model) and not is_readable:
        _print_note(f"{base.source} can't be read; load the base with the adapter's config.json")
        dtype = torch.float32 if read_quantization(Files(source)) is None else None
        base_files.copy_config(source, model.config, out, dtype)
    elif classifies(model):
        new_layers = find_new_layers(model, config)
        weights = _add_untrained_layers(config, weights, folder, new_layers)
        if copies_base:
            # PEFT and transformers take the classes from the base alone, so the folder holds one.
            model.config.architectures = [type(model).__name__]
            base_files.copy_config(source, model.config, out)
            base_files.copy_weights(base, model, out)
            name, revision = str(out.absolute()), None
    run = _rebuild_for_export(config, weights, folder)
    peft_model = run.module
    trained = TrainedModel(run, weights)
    rows = trained.read_token_rows(read_backup_rows(folder))
    if rows:
        ids = config.lora.token_ids
        peft_model.active_peft_config.trainable_token_indices = dict.fromkeys(rows, ids)
    peft_model.active_peft_config.base_model_name_or_path = name
    peft_model.active_peft_config.revision = revision
    if name == str(out.absolute()) and peft_model.active_peft_config.target_parameters:
        _print_note("AutoPeftModel would adapt the experts twice; load the folder with pipeline()")
    state_dict = trained.adapter_state_dict()
    peft_model.save_pretrained(out, state_dict=state_dict, save_embedding_layers=False)
    if rows:
        _add_token_rows(rows, out / ADAPTER_FILE)
    base_files.copy_processor_files(source, out)
    if KINDS[config.model.kind] == CAUSAL:
        _note_vllm_obstacles(peft_model.active_peft_config, weights, folder)


def _add_token_rows(rows: Mapping[str, Tensor], path: Path) -> None:
    """Add trained rows to an adapter's file. The run's model has no wrappers of PEFT for them."""
    tensors = load(path.read_bytes())
    tensors |= {f"{PEFT_PREFIX}{layer}{ROWS_SUFFIX}": x for layer, x in rows.items()}
    save_file(tensors, path, metadata={"format": "pt"})


def _check_adapter_space(
    config: Config, weights: Mapping[str, Tensor], folder: Path, out: Path, copies_base: bool
) -> None:
    """Raise NoSpaceError unless the disks can hold an adapter, and its part of the base."""
    source = config.model.source
    needs = DiskNeeds(out)
    needs.written += sum(tensor.nbytes for tensor in weights.values())
    needs.written += base_files.count_processor_bytes(config.model.files)
    if copies_base:
        needs.add_download(source)
        with wrap_model_errors(source):
            base = Files(source)
            needs.written += sum(
                x.end - x.start for x in base_files.read_headers(base, base.weights())
            )
    if config.lora.tokens is not None and not read_backup_rows(folder):
        trained = open_trained_model(config, weights, folder)
        needs.add_download(source, trained.list_base_tensors(trained.token_matrices))
    needs.check()


def _note_vllm_obstacles(settings: Any, weights: Mapping[str, Tensor], folder: Path) -> None:
    """Name the features of an adapter that vLLM refuses, or applies only to some families."""
    features = {
        "trained token rows": settings.trainable_token_indices,
        "layers that were trained whole": _modules_to_save_names(weights),
        "factors for fused experts": settings.target_parameters,
        "factors for the embedding or the head": any(
            ".lora_embedding_" in name or "lm_head.lora_" in name for name in weights
        ),
        # vLLM computes one scale from the rank and alpha of the whole adapter.
        "several ranks or scales": settings.rank_pattern or settings.alpha_pattern,
    }
    obstacles = [name for name, is_present in features.items() if is_present]
    if obstacles:
        command = shell_line("thinwire", "export", str(folder), "--to", "hf")
        _print_note(f"the adapter has {listed(obstacles)}, so merge it for vLLM: {command}")


def _needs_own_base(trained: Any, base: Any) -> bool:
    keys = () if hasattr(base, LAYOUT) else ("id2label", "pad_token_id")  # PEFT reads no shrunk one
    return any(getattr(trained, key, None) != getattr(base, key, None) for key in keys)


def is_base_readable(base: Files) -> bool:
    with contextlib.suppress(OSError, ValueError):
        return not base.partial and bool(base.weights())
    return False


def save_base_rows(config: Config, folder: Path) -> None:
    """Keep the base's rows of ``lora.tokens`` for the backup, whose machine may lack them."""
    if config.lora.tokens is None or not (config.machines and config.checkpoint.copy_adapter):
        return
    source = config.model.source
    if (folder / BASE_ROWS).exists() or not Path(source).is_dir() or Files(source).partial:
        return
    with torch.random.fork_rng(devices=[]):  # Some constructors draw random numbers.
        model = _rebuild_for_export(config, {}, folder)
        rows = TrainedModel(model, {}).read_base_rows()
    temporary = folder / f".{BASE_ROWS}"
    temporary.write_bytes(save(rows))
    patiently(temporary.replace, folder / BASE_ROWS)


def read_backup_rows(folder: Path) -> dict[str, Tensor]:
    """Return the base's rows of ``lora.tokens`` if the run's ``folder`` has a backup with them."""
    path = folder / BACKUP / BASE_ROWS
    with wrap_model_errors(str(path)):
        return load(path.read_bytes()) if path.exists() else {}


def _add_untrained_layers(
    config: Config, weights: Mapping[str, Tensor], folder: Path, new_layers: Sequence[str]
) -> dict[str, Tensor]:
    """Return ``weights`` with the new layers that ``lora.layout`` has left as they were drawn.

    These are named like layers that were trained whole, and adapters on them are merged.
    """
    saved = _modules_to_save_names(weights)
    layers = [layer for layer in new_layers if not is_within_layers(layer, saved)]
    if not layers:
        return dict(weights)
    trained = open_trained_model(config, weights, folder)
    names = {
        f"{layer}.{name}": layer + SAVED_INFIX + name
        for layer in layers
        for name in trained.skeleton.get_submodule(layer).state_dict()
    }
    others = {name: x for name, x in weights.items() if not is_within_layers(name, layers)}
    return others | {names[name]: tensor for name, tensor in trained.iter_tensors(names)}


def _modules_to_save_names(weights: Mapping[str, Tensor]) -> list[str]:
    return sorted({name.partition(SAVED_INFIX)[0] for name in weights if SAVED_INFIX in name})


def open_trained_model(
    config: Config, weights: Mapping[str, Tensor], folder: Path, as_held: bool = True
) -> TrainedModel:
    """Return the model of the run in ``folder``, whose tensors are merged when they are read."""
    return TrainedModel(_rebuild_for_export(config, weights, folder), weights, as_held)


def _rebuild_for_export(config: Config, weights: Mapping[str, Tensor], folder: Path) -> Pretrained:
    """Return the run's model in one stage, with the layers that ``weights`` has trained whole.

    Its stage is never loaded; each tensor is read from the base's files when it is needed.
    """
    saved = ",".join([config.lora.modules_to_save or "", *_modules_to_save_names(weights)])
    lora = dataclasses.replace(config.lora, modules_to_save=saved)
    if lora.layout is not None:  # It replaces the other settings.
        layout = parse_layout(lora.layout)
        named = layout.get("modules_to_save") or []
        added = [x for x in _modules_to_save_names(weights) if not is_within_layers(x, named)]
        if added:
            layout["modules_to_save"] = [*named, *added]
            lora = dataclasses.replace(lora, layout=json.dumps(layout))
    with blame(str(folder), OSError):
        return build_unsplit_model(config, lora, trains=False)


def _print_note(message: str) -> None:
    print(f"note: {message}", file=sys.stderr)

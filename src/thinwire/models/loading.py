"""Loads the stages of a pretrained model, and nothing of the others."""

from __future__ import annotations

import contextlib
import copy
import logging
import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextvars import ContextVar
from pathlib import Path
from typing import Any, overload

import torch
from torch import Tensor, nn

from thinwire.models._transformers_internals import (
    get_constructor,
    group_experts,
    list_implementations,
)
from thinwire.models.columns import whole_name
from thinwire.models.cutting import Balance, get_base, split
from thinwire.models.dequantizing import KEY, get_method
from thinwire.models.experts import list_wide_experts, mark_mxfp4
from thinwire.models.files import Files
from thinwire.models.holding import Holding, read_received
from thinwire.models.initial_weights import draw, parameters_on_meta
from thinwire.models.narrow import is_stored_in_bf16, narrow
from thinwire.models.quantized import GROUPS
from thinwire.models.registry import find_adapter
from thinwire.models.releases import describe_outdated
from thinwire.models.shrinking.layers import LAYOUT, apply_layout
from thinwire.models.stage import ModelStage
from thinwire.models.stored_weights import StoredWeights, untie_as_stored
from thinwire.models.tables import find_token_tables, keep_in_ram
from thinwire.models.token_rows import CHANGES
from thinwire.models.tracing.watched import Watched
from thinwire.models.widening import empty_parts
from thinwire.utils import broken_packages, foreign_code, hub_cache
from thinwire.utils.console.bar import Bar

_LOG = logging.getLogger(__name__)
_NOISE = 65521  # a prime, so that the rows of a matrix that repeats so many values differ
_SPREAD = 0.02  # of new weights, where the configuration has no initializer_range
#: For other implementations of attention or experts, transformers may download code from the hub.
_BUILT_IN = ("eager", "sdpa", "flex_attention", "batched_mm", "grouped_mm")
Prepare = Callable[[Any], Any]
#: Within ``reuse_frozen_weights``, the tensors or quantized buffers of the last stages.
_SPARE: ContextVar[dict[object, Any] | None] = ContextVar("spare_weights", default=None)


@overload
def load(source: str | Path, stage: int, of: int, **options: Any) -> ModelStage: ...
@overload
def load(source: str | Path, stage: Sequence[int], of: int, **options: Any) -> list[ModelStage]: ...


def load(
    source: str | Path,
    stage: int | Sequence[int],
    of: int,
    device: torch.device | str = "cpu",
    *,
    dtype: torch.dtype | str | None = None,
    balance: Balance = "params",
    auto_class: Any = None,
    prepare: Prepare | None = None,
    seed: int = 0,
    revision: str | None = None,
    **changes: Any,
) -> ModelStage | list[ModelStage]:
    """Load one or more pipeline stages of a pretrained model of the transformers library.

    Only the weights of the requested stages take memory. For a model on the Hugging Face Hub, only
    these weights are downloaded, as byte ranges if their files hold much else. With quantized
    weights or PEFT's adapters, a stage holds only its own blocks' columns of frozen per-layer
    embeddings.

    Args:
        source: A folder with ``config.json`` and safetensors files, or a model id on the Hub.
        stage: The index of the stage, from 0, or a sequence of indices. Stages that are loaded
            together share their tied parameters.
        of: The total number of stages.
        device: The device on which the weights are placed.
        dtype: The dtype of the weights. By default, they keep their stored dtype. With ``"int8"``,
            ``"int6"``, ``"int5"`` or ``"nf4"``, the linear layers and experts of the blocks are
            quantized and frozen, and the rest computes in float32. Experts in MXFP4 stay so. Tables
            of tokens beside the input embedding, such as per-layer embeddings, are frozen with the
            blocks. Frozen embeddings and a frozen head that are stored in bfloat16 stay so.
        balance: How the stages are balanced; see ``split``.
        auto_class: The class that builds the model, such as
            ``transformers.AutoModelForSequenceClassification``. Default: the class that the
            configuration names.
        prepare: A function that receives the model without its weights and returns the model to
            split, such as ``lambda model: peft.get_peft_model(model, config)``. Of PEFT's adapters,
            only plain LoRA is supported.
        seed: The seed for a new head and for the parameters that ``prepare`` adds. Their initial
            values depend only on the seed and their names.
        revision: The branch, tag or commit of a model on the Hub.
        **changes: Overrides for the model's configuration, such as ``num_labels=5``.

    Returns:
        The stage if ``stage`` is an integer, and otherwise a list of stages in the given order.

    Raises:
        ValueError: ``source`` is not such a model, or a stage index is out of range.
        OSError: The model cannot be downloaded.

    Example::

        stage = tw.load("HuggingFaceTB/SmolLM2-135M", stage=0, of=2)
    """
    indices = [stage] if isinstance(stage, int) else stage
    if not all(0 <= index < of for index in indices):
        raise ValueError(f"stage {stage} of {of}: stages count from 0 to {of - 1}")
    files = Files(source, revision)
    if not Path(source).is_dir():  # The branch may have moved since an earlier call.
        hub_cache.resolve_commit(files.source, files.revision, refresh=True)
    config = load_config(source, revision, **changes)
    form = dtype if isinstance(dtype, str) and dtype in GROUPS else None
    narrows = form is not None and is_stored_in_bf16(config)
    model = build_skeleton(source, auto_class, config, torch.float32 if form else dtype)
    untie_as_stored(model, files)
    if form is not None:
        mark_mxfp4(model, files)
        _freeze_other_tables(model)
    if prepare is not None:
        with parameters_on_meta():
            model = prepare(model)
        check_adapters(model)
    adapter = find_adapter(get_base(model))
    can_be_saved = form is None and get_base(model) is model
    if isinstance(adapter, Watched) and not can_be_saved:
        adapter = adapter.split_per_layer_embeddings(get_base(model))
    stages = split(model, of, balance, adapter=adapter)
    chosen = [stages[index] for index in indices]
    materialise(chosen, get_base(model), files, device, seed, form, True, narrows, narrows)
    return chosen[0] if isinstance(stage, int) else chosen


def _freeze_other_tables(model: Any) -> None:
    """Freeze the tables of tokens that are not the input embedding, nor tied to it."""
    tables = find_token_tables(model)
    for table in tables[1:]:
        if table.weight is not tables[0].weight:
            table.weight.requires_grad_(False)


def load_config(source: str | Path, revision: str | None = None, **changes: Any) -> Any:
    """Return the configuration of a model of the transformers library; raises as ``load`` does."""
    if (old := describe_outdated()) is not None:
        raise ValueError(old)
    import transformers

    files = Files(source, revision)
    files.need("config.json")
    changes = {"trust_remote_code": False} | changes  # else a terminal is asked
    try:
        config = transformers.AutoConfig.from_pretrained(
            files.source, revision=files.commit, **changes
        )
    except ImportError as error:
        if line := broken_packages.explain_import_error(error):
            raise ValueError(line) from None
        raise
    except ValueError as error:
        if _is_unknown_architecture(error):
            raise ValueError(
                f"{source} has an architecture that transformers {transformers.__version__} does "
                "not know; pip install -U transformers, or use another model"
            ) from None
        if not _needs_custom_code(error):
            raise
        raise ValueError(
            f"{source} needs custom code, which is not run; use a model whose class is in the "
            "transformers library"
        ) from None
    if foreign_code.is_refused():
        for name in list_hub_kernels(config):
            raise ValueError(foreign_code.format_refusal(f"the kernel {name} that its model names"))
    return config


def list_hub_kernels(config: Any) -> list[str]:
    """Return the kernels that a model's configuration names, and that may be downloaded."""
    return [name for name in list_implementations(config) if name not in _BUILT_IN]


def build_skeleton(
    source: str | Path, auto_class: Any, config: Any, dtype: torch.dtype | str | None = None
) -> Any:
    """Return a model of the transformers library whose parameters have no memory; see ``load``."""
    import transformers

    for part in (config, config.get_text_config()):  # the model gets dequantized weights
        get_method(vars(part).pop(KEY, None), source)
    if auto_class is None:
        name = (config.architectures or ["none"])[0]
        auto_class = getattr(transformers, name, None)
        if auto_class is None:
            raise ValueError(f"{source}: transformers has no class {name}; give auto_class")
    make = get_constructor(auto_class)
    with parameters_on_meta():
        model = make(config, **({} if dtype is None else {"dtype": dtype}))
    group_experts(model)
    apply_layout(model, getattr(config, LAYOUT, {}))
    head = getattr(model, "lm_head", None)
    if head is not None and getattr(config, "scale_decoder_outputs", True) is False:
        # T5 1.1 and Flan have a head of their own, though transformers ties it until it sees that
        head.weight = nn.Parameter(torch.empty_like(head.weight, device="meta"))
    return model


def check_adapters(model: Any) -> None:
    """Refuse PEFT adapters that are initialized from the base weights, which are not loaded yet."""
    for name, config in getattr(model, "peft_config", {}).items():
        kind, begins = str(config.peft_type).rpartition(".")[2], "init_lora_weights"
        plain = kind == "LORA" and not getattr(config, "use_dora", False)
        if not plain or getattr(config, begins, True) is not True:
            raise ValueError(
                f"the PEFT adapter '{name}' is not plain LoRA, and may be initialized from the "
                "weights; load the model with from_pretrained, add the adapter, and split that"
            )


def allocate(stages: Sequence[ModelStage]) -> None:
    """Give stages memory for their weights, whose values are yet to come; until then they are 0."""
    tensors = {name: t for stage in stages for name, t in stage.named_tensors().items()}
    _fill(stages, {name: torch.zeros(t.shape, dtype=t.dtype) for name, t in tensors.items()})


@contextlib.contextmanager
def reuse_frozen_weights() -> Iterator[None]:
    """Let ``materialise`` take over the frozen weights of the stages that it has loaded last.

    All stages must be of one base, but may have any adapters. The earlier ones are not to be used
    any more.
    """
    token = _SPARE.set({})
    try:
        yield
    finally:
        _SPARE.reset(token)


def _take_spare(holding: Holding, keys: Mapping[str, object], device: Any) -> dict[str, Tensor]:
    """Fill quantized layers from the spare weights, and return the other tensors that they have."""
    spare = _SPARE.get() or {}
    taken = {}
    for name in (name for name, key in keys.items() if key in spare):
        weight = spare.pop(keys[name])
        if name in holding.quantized:
            holding.quantize(name, holding.tensors.pop(name), device, weight)
        elif weight.dtype == holding.tensors[name].dtype:  # A stage may have converted it in place.
            taken[name] = weight.detach()
    spare.clear()  # The rest would take the memory of the tensors that are read instead.
    return taken


def _leave_spare(stages: Sequence[ModelStage], holding: Holding, keys: Mapping[str, Any]) -> None:
    spare = _SPARE.get()
    if spare is None:
        return
    weights: dict[str, Any] = {n: x for stage in stages for n, x in stage.named_parameters()}
    weights |= {name: holding.get_parts(name) for name in holding.quantized.keys() - weights}
    spare.update({key: weights[name] for name, key in keys.items() if name in weights})


def materialise(
    stages: Sequence[ModelStage],
    model: Any,
    files: Files,
    device: torch.device | str = "cpu",
    seed: int = 0,
    form: str | None = None,
    with_experts: bool = True,
    narrows: bool = False,
    narrows_tables: bool = False,
    offloads: bool = False,
) -> None:
    """Load the weights of stages of ``model`` that are on the meta device.

    With ``form``, the linear layers of blocks are quantized as they are read, and ``with_experts``
    includes fused experts. With ``narrows``, a frozen embedding and head are held in bfloat16,
    and ``narrows_tables`` includes the other frozen tables of tokens. With ``offloads``, frozen
    tables that these stages only look rows up in stay in RAM.

    A head or an adapter that the files lack is initialized from scratch. Any other missing tensor
    raises ValueError.
    """
    stored = StoredWeights(model, files)
    holding = Holding(stages, model, form, with_experts, narrows, narrows_tables, offloads)
    tensors = holding.tensors
    keys = {
        n: holding.identify(n) for n, x in tensors.items() if n in stored and not x.requires_grad
    }
    read_tensors = _take_spare(holding, keys, device)
    stored.fetch(tensors)
    for name in filter(tensors.__contains__, holding.quantized):
        if parts := read_received(files, name, holding.shape(name), holding.get_form(name)):
            holding.quantize(name, tensors.pop(name), device, parts)
    received = dict(model.named_parameters()) if files.partial else {}
    what = f"loading and quantizing to {form}" if form else "loading the weights"
    unread = {name: tensor for name, tensor in tensors.items() if name not in read_tensors}
    for name, x in _read_with_bar(what, stored, unread, holding):
        if isinstance(x, dict):
            holding.quantize(name, tensors.pop(name), device, x)
            continue
        if name in received and not x.is_floating_point():
            raise ValueError(f"{files.source}: {name} was received as {x.dtype}, not as floats")
        if name in holding.quantized and x.shape == tensors[name].shape:
            holding.quantize(name, x, device)
            del tensors[name]
        else:
            read_tensors[name] = x.to(
                holding.get_device(name, device), tensors[name].dtype, copy=True
            )
    for name in _find_mismatched(model, tensors, read_tensors):
        del read_tensors[name]
    new = tensors.keys() - read_tensors.keys()
    _check_new(model, new, files)
    spread = getattr(model.config, "initializer_range", _SPREAD)
    for name, tensor in tensors.items():
        if name in new:
            read_tensors[name] = _draw_initial(name, tensor, seed, spread)
        elif read_tensors[name].shape != tensor.shape:
            raise ValueError(
                f"{files.source}: {name} has shape {tuple(read_tensors[name].shape)}, not "
                f"{tuple(tensor.shape)} as its configuration says"
            )
        read_tensors[name] = read_tensors[name].to(holding.get_device(name, device), tensor.dtype)
    _place(stages, read_tensors, holding, device)
    _leave_spare(stages, holding, keys)
    if form and with_experts and (wide := list_wide_experts(stages)):
        _LOG.warning("note: these experts are not quantized to %s: %s", form, ", ".join(wide))


def _read_with_bar(
    what: str, stored: StoredWeights, tensors: Mapping[str, Tensor], holding: Holding
) -> Iterator[tuple[str, Tensor | dict[str, Tensor]]]:
    """Yield the stored ones of ``tensors``, and show the share of their values that is done.

    Experts that are stored and held in MXFP4 come as their buffers.
    """
    sizes = {name: tensor.numel() for name, tensor in tensors.items() if name in stored}
    with Bar(what, sum(sizes.values())) as bar:
        for name in [*filter(holding.is_mxfp4, sizes)]:
            if parts := stored.read_mxfp4(name, holding.shape(name)):
                yield name, parts
                bar.advance(sizes.pop(name))
        for name, x in stored.read(sizes, holding.narrow):
            yield name, x
            bar.advance(sizes[name])


def improvise(
    stage: ModelStage,
    model: Any,
    device: torch.device,
    form: str | None,
    with_experts: bool,
    narrows: bool,
    narrows_tables: bool = False,
) -> ModelStage:
    """Return a copy of a stage on the meta device with arbitrary weights, for timing it.

    The arguments are those of ``materialise``.
    """
    stage = copy.deepcopy(stage, {id(stage.meta_stages): stage.meta_stages})
    holding = Holding([stage], model, form, with_experts, narrows, narrows_tables)
    values = {}
    noise = _SPREAD * torch.randn(_NOISE, generator=torch.Generator().manual_seed(0))
    for name, like in holding.tensors.items():
        if name in holding.quantized:
            parts = empty_parts(holding.shape(name), holding.get_form(name), "cpu")
            holding.quantize(name, like, device, {part: x.zero_() for part, x in parts.items()})
        else:
            repeated = (
                noise[: like.numel()].to(device, like.dtype).repeat(-(-like.numel() // _NOISE))
            )
            values[name] = repeated[: like.numel()].view(like.shape)
    _place([stage], values, holding, device)
    return stage


def _place(
    stages: Sequence[ModelStage],
    values: Mapping[str, Tensor],
    holding: Holding,
    device: torch.device | str,
) -> None:
    _fill(stages, values)
    for stage in stages:
        keep_in_ram(stage, holding.in_ram)
        stage.to(device)  # buffers that no file has
        for name in holding.vocabulary & {*map(whole_name, stage.state_dict())}:
            narrow(stage.get_submodule(name.removesuffix(".weight")))


def find_missing(model: Any, files: Files) -> list[str]:
    """Return the names of the parameters of ``model`` that the files lack, such as a new head."""
    stored = StoredWeights(model, files)
    return [name for name, _ in model.named_parameters() if name not in stored]


def _fill(stages: Sequence[ModelStage], values: Mapping[str, Tensor]) -> None:
    """Put tensors into the places that have their names, or another name of theirs."""
    tensors: dict[str, Tensor] = {}
    for stage in stages:
        for name, tensor in stage.state_dict(keep_vars=True).items():
            first = stage.first_names.get(name, name)
            if first not in tensors:
                value = values[first]
                is_parameter = isinstance(tensor, nn.Parameter)
                tensors[first] = (
                    nn.Parameter(value, tensor.requires_grad) if is_parameter else value
                )
            path, _, last = name.rpartition(".")
            setattr(stage.get_submodule(path), last, tensors[first])


def classifies(model: Any) -> bool:
    """Return whether ``model`` is a classifier of texts, tokens or images."""
    kinds = ("ForSequenceClassification", "ForTokenClassification", "ForImageClassification")
    return type(model).__name__.endswith(kinds)


def _find_mismatched(
    model: Any, tensors: Mapping[str, Tensor], found: Mapping[str, Tensor]
) -> list[str]:
    """Return the tensors of an image or token head for other classes, which start from scratch."""
    if not type(model).__name__.endswith(("ForImageClassification", "ForTokenClassification")):
        return []
    body = f"{model.base_model_prefix}."
    return [
        name
        for name, tensor in found.items()
        if tensor.shape != tensors[name].shape and not name.startswith(body)
    ]


def _check_new(model: Any, new: Iterable[str], files: Files) -> None:
    """Refuse missing tensors, except for a classification head, its pooler and PEFT's layers."""
    names, body = dict(model.named_modules()), f"{model.base_model_prefix}."
    is_classifier = classifies(model)
    lacking = [
        name
        for name in sorted(new)
        if not _is_added(name, names)
        and not (is_classifier and (not name.startswith(body) or ".pooler." in name))
    ]
    if lacking:
        raise ValueError(
            f"{files.source} lacks {len(lacking)} of the model's weights, such as {lacking[0]}; "
            "load it with transformers' from_pretrained, and split the model"
        )


def _is_added(name: str, names: Collection[str]) -> bool:
    """Whether a tensor belongs to an adapter. PEFT's stand beside the layer that it has wrapped."""
    parts = name.split(".")
    if parts[-1] == CHANGES:
        return True
    return any(f"{'.'.join(parts[:end])}.base_layer" in names for end in range(1, len(parts)))


def _draw_initial(name: str, tensor: Tensor, seed: int, spread: float) -> Tensor:
    """Return the initial value of a new tensor, which depends only on its name and the seed."""
    value = torch.zeros(tensor.shape, dtype=tensor.dtype)
    if name.endswith(CHANGES):
        return value
    if "lora_A" in name:
        bound = 1 / math.sqrt(tensor[0].numel())
    elif "lora_embedding_B" in name:
        bound = math.sqrt(3)
    elif tensor.ndim < 2 or "lora_B" in name or "lora_embedding_A" in name:
        return value.fill_(float("norm" in name.lower() and name.endswith("weight")))
    else:
        bound = spread * math.sqrt(3)
    draw(value, bound, seed, name)
    return value


def _is_unknown_architecture(error: ValueError) -> bool:
    # transformers raises a plain ValueError for this.
    return "does not recognize" in str(error)


def _needs_custom_code(error: ValueError) -> bool:
    # transformers raises a plain ValueError, which names the argument that would allow the code.
    return "trust_remote_code" in str(error)

"""A pretrained model of the transformers library as the ``Model`` of a run."""

from __future__ import annotations

import contextlib
import copy
import functools
import inspect
import itertools
import sys
from collections.abc import Hashable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from thinwire.config.config import (
    _MICROBATCH_TOKENS,
    CAUSAL,
    CLASSIFIER,
    IMAGE_CLASSIFIER,
    KINDS,
    QUANTIZED,
    SEQ2SEQ,
    TOKEN_CLASSIFIER,
    Config,
    ConfigError,
)
from thinwire.config.resumed_settings import is_kept
from thinwire.data.rules import switches
from thinwire.models import adapter_of, split, token_rows
from thinwire.models.attention_kernels import prefer_fused_kernels
from thinwire.models.cutting import Balance, base_of
from thinwire.models.files import Files
from thinwire.models.hub import HubError
from thinwire.models.loading import allocate, configuration, improvise, materialise, skeleton
from thinwire.models.prefix_attention import switches_frequencies, takes_prefixes
from thinwire.models.shells import edited, kept
from thinwire.models.stored_weights import StoredWeights, untie_as_stored
from thinwire.models.tracing.watched import Watched
from thinwire.tasks import cuts
from thinwire.tasks.base import (
    Activations,
    Load,
    Model,
    Tie,
    Undivided,
    averages_parameters,
    ties_across_ranks,
)
from thinwire.tasks.pretrained import footprint
from thinwire.tasks.pretrained.adapters import adapted
from thinwire.tasks.pretrained.tokens import Tokenizer
from thinwire.utils import devices
from thinwire.utils.console.words import _Detail, counted, one_line


def configured(config: Config, classes: Sequence[str] = (), source: str | None = None) -> Any:
    """The configuration in ``source``, else in ``model.path``, with the names of ``classes``.

    Raises ConfigError where there is none.
    """
    source = source or config.model.source
    names = dict(enumerate(classes))
    changes: dict[str, Any] = (
        {"id2label": names, "label2id": {n: i for i, n in names.items()}} if names else {}
    )
    with _as_config_error(source):
        found = configuration(source, **changes)
    text = found.get_text_config()
    is_classifier = KINDS[config.model.kind] == CLASSIFIER
    needs_pad = is_classifier and switches(config.data.rules).pools_by_pad_token
    if needs_pad and getattr(text, "pad_token_id", 0) in (None, -1):
        # A decoder finds the end of a text by this token.
        text.pad_token_id = Tokenizer(source)._pad_among(getattr(text, "vocab_size", None))
    return found


def dropouts(configuration: Any) -> dict[str, float]:
    """The rates of dropout in a configuration, by name."""
    return {
        name: value
        for name, value in vars(configuration).items()
        if ("dropout" in name or name.endswith("pdrop")) and isinstance(value, float)
    }


def bare(
    config: Config, classes: Sequence[str] = (), source: str | None = None, example: Any = None
) -> Any:
    """The model of ``configured``, with the run's dropout, and without memory for its weights.

    Raises ConfigError where it can't be cut.
    """
    import transformers

    auto_class: Any = {
        CAUSAL: transformers.AutoModelForCausalLM,
        CLASSIFIER: transformers.AutoModelForSequenceClassification,
        SEQ2SEQ: transformers.AutoModelForSeq2SeqLM,
        TOKEN_CLASSIFIER: transformers.AutoModelForTokenClassification,
        IMAGE_CLASSIFIER: transformers.AutoModelForImageClassification,
    }[KINDS[config.model.kind]]
    found = configured(config, classes, source)
    for part in (found, found.get_text_config()):
        for name in dropouts(part):
            setattr(part, name, config.model.dropout)
    is_multimodal = KINDS[config.model.kind] == CAUSAL and _reads_images(found)
    if is_multimodal and switches(config.data.rules).handles_multimodal_models:
        auto_class = transformers.AutoModelForImageTextToText  # the checkpoint's own class
    source = source or config.model.source
    with _as_config_error(source):
        _check_kind(config.model.kind, found)
        dtype = torch.bfloat16 if config.model.dtype == "bfloat16" else torch.float32
        model = skeleton(source, auto_class, found, dtype)
        adapter_of(model, example)
    prefer_fused_kernels()
    return model


def _reads_images(configuration: Any) -> bool:
    """Return whether a model is a causal language model with a vision tower."""
    from transformers.models.auto.modeling_auto import MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES

    is_listed = configuration.model_type in MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES
    has_text_model = hasattr(configuration, "text_config")
    return is_listed and has_text_model and not configuration.is_encoder_decoder


def _check_kind(kind: str, configuration: Any) -> None:
    """Refuse a model that is of another kind, as an encoder that is to continue texts."""
    from transformers.models.auto import modeling_auto as auto

    name = configuration.model_type
    kinds: dict[str, Any] = {
        "causal-lm": auto.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES,
        "classifier": auto.MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING_NAMES,
        "seq2seq": auto.MODEL_FOR_SEQ_TO_SEQ_CAUSAL_LM_MAPPING_NAMES,
        "token-classifier": auto.MODEL_FOR_TOKEN_CLASSIFICATION_MAPPING_NAMES,
        "image-classifier": auto.MODEL_FOR_IMAGE_CLASSIFICATION_MAPPING_NAMES,
    }
    fitting = [other for other, names in kinds.items() if name in names]
    if name in auto.MODEL_FOR_MASKED_LM_MAPPING_NAMES and not getattr(
        configuration, "is_decoder", False
    ):
        fitting = [other for other in fitting if other != "causal-lm"]  # it reads both ways
    fitting += ["causal-lm"] if _reads_images(configuration) and "causal-lm" not in fitting else []
    if fitting and kind not in fitting:
        raise ValueError(f"it is a {name}; set --model.kind {' or '.join(fitting)}")


def cuttable(config: Config) -> Any:
    """Return the model of ``bare`` if it has a block for each stage.

    Raises ``Undivided`` if it has a single block, and otherwise ConfigError if it has too few.
    """
    model = bare(config)
    blocks = adapter_of(model).pieces(model)
    if blocks == 1 < config.num_stages:
        raise Undivided(
            f"{config.model.path} can't be cut{adapter_of(model).limit}",
            f"--nproc 1, or replicas by --parallel.data {config.processes} "
            f"--nproc {config.processes}",
        )
    if config.num_stages > blocks:
        raise ConfigError(
            f"{counted(config.num_stages, 'stage')} but {config.model.path} has {blocks} blocks: a "
            "stage needs a block; lower --nproc or --pipeline.stages"
        )
    return model


def untie(model: Any, config: Config) -> None:
    """Untie the head of ``model`` if the run's checkpoint stores a separate one.

    If the checkpoint is gone, the configuration in the run folder decides.
    """
    if switches(config.data.rules).unties_stored_head:
        with contextlib.suppress(OSError, ValueError):  # which loading the weights reports
            untie_as_stored(model, Files(config.model.source))


def check_weights(config: Config) -> None:
    """Refuse a model whose weights are not there, or can't be fetched. Raises ConfigError."""
    source = config.model.source
    if not is_kept(source):
        with _as_config_error(source):
            Files(source).weights()


def quantization(config: Config) -> tuple[str | None, bool, bool]:
    """Return a run's ``form``, ``with_experts`` and ``narrows`` for ``materialise``."""
    form = config.model.dtype if config.model.dtype in QUANTIZED else None
    return form, switches(config.data.rules).quantizes_experts, config.narrows


@contextlib.contextmanager
def _as_config_error(source: str) -> Iterator[None]:
    """Turn any error into a ConfigError that names the model."""
    try:
        yield
    except HubError as error:
        raise ConfigError(f"--model.path: {error}") from None
    except Exception as error:  # noqa: BLE001  a damaged configuration fails in any way
        raise ConfigError(f"--model.path {source}: {one_line(error)}") from None


def _checkpoint_activations(model: Any, config: Config) -> None:
    """Keep only the inputs of blocks for the backward pass, in RAM if the run asks for that."""
    enable = getattr(model, "activation_checkpointing_enable", model.gradient_checkpointing_enable)
    if not config.train.offload or devices.kind_of(config.device) in ("cpu", "mps"):
        enable()  # these compute in RAM
    elif "offload" in inspect.signature(enable).parameters:
        enable(offload=True)
    else:
        raise ConfigError("--train.offload needs a newer transformers; pip install -U transformers")


def _with_adapters(model: Any, config: Config, adds_new_layers: bool) -> Any:
    """Return the result of ``adapted``, with leaner layers and the rows of ``lora.tokens``."""
    whole, lora = adapted(model, config, adds_new_layers), config.lora
    if lora.rank is not None and switches(config.data.rules).mixes_lora_precision:
        from thinwire.models.lora import cast_small_matrices, keep_masters  # which needs PEFT

        cast_small_matrices(model)
        keep_masters(model)
    if lora.tokens is None:
        return whole
    if lora.rank is None:
        raise ConfigError("--lora.tokens needs --lora.rank; without it, all weights are trained")
    ids = lora._token_ids
    try:
        token_rows.add(model, ids, with_embedding=not config.train.frozen)
    except ValueError as error:
        raise ConfigError(f"--lora.tokens {lora.tokens}: {error}") from None
    return whole


def _noisy(alpha: float, embedding: nn.Module, tokens: Any, x: Tensor) -> Tensor:
    """NEFTune (arXiv 2310.05914): uniform noise of one norm, whatever the length and the width."""
    bound = alpha / x[0].numel() ** 0.5
    return x + torch.empty_like(x).uniform_(-bound, bound) if embedding.training else x


class Pretrained(Model):
    """The pretrained model of a run, split into stages.

    The weights take no memory before ``stages`` is called. ``source`` is the location of the
    model's configuration, if that is not with its weights.
    """

    def __init__(
        self, config: Config, context: int, classes: Sequence[str], source: str | None = None
    ) -> None:
        self.config, self.context, self.classes = config, context, classes
        model = bare(config, classes, source, self._example())
        untie(model, config)
        adapter = adapter_of(model)
        #: The encoders for images or sound, which no stage has.
        self.towers = adapter.towers(model) if isinstance(adapter, Watched) else []
        self._is_traceable = not isinstance(adapter, Watched)
        for name in self.towers:
            model.get_submodule(name).requires_grad_(False)
        self._freeze(model)
        if config.train.recompute or config.train.offload or config.train.recompute_above:
            _checkpoint_activations(model, config)
        if alpha := config.train.neftune_noise_alpha:
            reader = model.get_encoder() if model.config.is_encoder_decoder else model
            reader.get_input_embeddings().register_forward_hook(functools.partial(_noisy, alpha))
        self.whole = _with_adapters(model, config, adds_new_layers=source is None)
        trained = edited(model, dict.fromkeys(self.towers)) if self.towers else model
        try:
            self._stages = split(trained, config.num_stages, self._balance(config), adapter=adapter)
        except ValueError as error:
            raise ConfigError(f"--pipeline.stages: {one_line(error)}") from None
        self._balance_routers()
        # A model whose stages hand over anything else than values for each position is left alone.
        layouts = [x for stage in self._stages for side in stage.layouts or () for x in side or ()]
        self._is_by_position = KINDS[config.model.kind] == CAUSAL and all(
            layout.input == 0 for layout in layouts
        )
        self._packs = self._is_by_position and all(stage._part.packs for stage in self._stages)
        self._shorter: dict[int, Pretrained] = {}
        self._footprints: dict[tuple[Hashable, int, bool], footprint.Footprint] = {}
        self.draws = config.model.dropout > 0 or config.lora.dropout > 0 or bool(alpha)
        # Each copy of a prefix would draw its own noise, and count in the load of the experts.
        is_exact = self._packs and not self.draws and self._stages[0].routers is None
        is_able = takes_prefixes(model) and not switches_frequencies(model, context)
        self._shares_prefixes = config._may_share_prefixes and is_exact and is_able
        self._check_ties()
        self._sizes = {
            name: (t.numel(), t.requires_grad)
            for stage in self._stages
            for name, t in stage.named_tensors().items()
            if isinstance(t, nn.Parameter)
        }

    def _check_ties(self) -> None:
        """Refuse local steps if a weight that is trained has copies on several ranks."""
        config = self.config
        if not (averages_parameters(config) and ties_across_ranks(config, self.ties)):
            return
        setting = "--gradients" if config.parallel.sync_every is None else "--parallel.sync-every"
        which = ""
        if config.lora.tokens is not None:
            names = Tokenizer.of(config).own.convert_ids_to_tokens(config.lora._token_ids)
            which = f" for {', '.join(map(str, names))}"
        raise ConfigError(
            f"{config.model.path} has weights{which} that are tied across pipeline ranks, and "
            f"local steps would make their copies diverge; leave out {setting}"
        )

    def _example(self) -> Tensor | None:
        """Return an input for finding the cuts, if the configuration does not give its shape."""
        return None

    def _balance(self, config: Config) -> Balance:
        """The blocks of each stage, where cuts were named."""
        if config.pipeline.cuts is None:
            return "params"
        model = base_of(self.whole)
        ends = cuts.stops(config, adapter_of(model).pieces(model))
        return [stop - first for first, stop in itertools.pairwise((0, *ends))]

    def _balance_routers(self) -> None:
        """Add the load-balancing loss of a mixture of experts, unless the run began without it."""
        config = self.config
        if KINDS[config.model.kind] != CAUSAL or not switches(config.data.rules).adds_router_loss:
            return
        try:
            for stage in self._stages:
                stage.balance_routers(config.train.router_loss)
        except ValueError as error:
            raise ConfigError(f"--train.router-loss: {error}; leave the setting out") from None
        if self._stages[0].routers and config.train.optimizer.startswith("halp"):
            raise ConfigError(
                "halp needs a loss that adds up over samples, which the load-balancing loss of a "
                "mixture of experts does not; set --train.router-loss 0"
            )

    def _freeze(self, model: Any) -> None:
        """Freeze the first blocks and the layers before them."""
        frozen, adapter = self.config.train.frozen, adapter_of(model)
        if not frozen:
            return
        blocks = adapter.pieces(model)
        if frozen > blocks:
            raise ConfigError(
                f"train.frozen is {frozen} but {self.config.model.path} has {blocks} blocks: "
                f"nothing would be left to train; with {blocks} the head alone is trained"
            )
        if frozen == blocks and getattr(model.config, "tie_word_embeddings", False):
            raise ConfigError(
                f"train.frozen is {frozen}, all blocks of {self.config.model.path}, whose head is "
                "its embedding, and frozen too: nothing would be left to train"
            )
        first = dict(adapter.part(model, 0, frozen).module.named_parameters())
        if frozen < blocks:
            rest = dict(adapter.part(model, frozen, blocks).module.named_parameters())
        else:  # the head stands in the last piece
            body = adapter.part(model, blocks - 1, blocks).module
            inner = f"{getattr(adapter, 'layers', '')}."
            rest = {n: p for n, p in body.named_parameters() if not n.startswith(inner)}
        for name, parameter in first.items():
            if name not in rest:
                parameter.requires_grad_(False)

    @property
    def parameters(self) -> int:
        return sum(size for size, _ in self._sizes.values())

    @property
    def frozen(self) -> str:
        return f"all but {counted(self.trained, 'parameter')}"

    @property
    def trained(self) -> int:
        """The number of trainable parameters."""
        return sum(size for size, learns in self._sizes.values() if learns)

    @property
    def learning(self) -> str:
        if self.config.lora.rank is None:
            return ""
        return f", of which LoRA trains {self.trained:,},"

    @property
    def notes(self) -> Sequence[str]:
        notes = []
        if self.towers:
            notes.append("only the language model is trained; an export keeps the vision tower")
        if routers := self._stages[0].routers:
            note = (
                f"the routers' load-balancing loss is added with a weight of "
                f"{routers.coefficient:g}, and logged separately as aux_loss"
            )
            notes.append(_Detail(note))
        return notes

    @property
    def vocabulary(self) -> int:
        config: Any = base_of(self.whole).config
        return getattr(config.get_text_config(), "vocab_size", 1)

    def stages(self, indices: Sequence[int]) -> list[Any]:
        return self.stages_on(indices, torch.device("cpu"))

    def stages_on(self, indices: Sequence[int], device: torch.device) -> list[Any]:
        """Load the stages tensor by tensor, so that the host never holds a whole one."""
        own = [self._stages[index] for index in indices]
        source = self.config.model.source
        with _as_config_error(source):
            files = Files(source)
            if is_kept(source) or (files.partial and not files.partial.names):
                # The run's own weights are about to follow.
                return [stage.to(device) for stage in self.allocated(indices)]
            model, seed = base_of(self.whole), self.config.train.seed
            materialise(own, model, files, device, seed, *quantization(self.config))
        for stage in own:
            stage.train()
        return own

    def stand_in(self, index: int, device: torch.device) -> Any:
        stage: Any = self._stages[index]
        if device.type != "meta":
            stage = improvise(stage, base_of(self.whole), device, *quantization(self.config))
        return stage.train()

    def shortened(self, positions: int) -> Pretrained:
        if positions in (0, self.context):
            return self
        if positions not in self._shorter:
            self._shorter[positions] = copy.copy(self)
            self._shorter[positions].context = positions
        return self._shorter[positions]

    def weight_bytes(self, indices: Sequence[int]) -> tuple[int, int]:
        tensors = {n: t for i in indices for n, t in self._stages[i].named_tensors().items()}
        trained = sum(tensor.numel() for tensor in tensors.values() if tensor.requires_grad)
        return round(sum(self._weight_sizes[name] for name in tensors)), trained

    @functools.cached_property
    def _weight_sizes(self) -> dict[str, float]:
        return footprint.weight_sizes(base_of(self.whole), self.config)

    def activations(self, index: int, load: Load) -> Activations:
        key = index, load.positions, load.is_mixed
        if key not in self._footprints:
            model = self.shortened(load.positions)
            inputs, _ = model.tensors(index, len(self._stages), 1)
            positions = model.context, model.entering(1)[-1].shape[1]  # the latter of a decoder
            stage = self._stages[index]
            alike = stage._kind(inputs), load.positions, load.is_mixed
            self._footprints[key] = self._footprints.get(alike) or footprint.Footprint(
                stage, inputs, positions, self.config, load.is_mixed, self._is_traceable
            )
            self._footprints[alike] = self._footprints[key]
        return self._footprints[key].of(load)

    def _layers(self, stage_index: int) -> range:
        return self._stages[stage_index]._part.pieces

    def math_attention(self, device: torch.device) -> tuple[str, ...]:
        return footprint.math_attention(base_of(self.whole).config, self.config, device)

    def economize(self, stages: Sequence[Any]) -> None:
        """Skip padding and compute the head in chunks, unless the run began otherwise."""
        config, last = self.config, stages[-1]
        if config._has_own_widths and self._is_by_position:
            for stage in stages:
                stage._tokens_a_pass = config.pipeline.microbatch_tokens or _MICROBATCH_TOKENS
        is_last = last.stage_index == config.num_stages - 1
        is_causal = KINDS[config.model.kind] == CAUSAL
        if is_last and is_causal and switches(config.data.rules).chunks_head:
            try:
                last.chunk_head()
            except ValueError as error:
                print(f"note: {error}, so all logits are held in memory", file=sys.stderr)

    def allocated(self, indices: Sequence[int]) -> list[Any]:
        """Stages with memory, but without values."""
        own = [self._stages[index] for index in indices]
        allocate(own)
        return own

    def inputs(self, rows: int) -> Tensor:
        return torch.empty(rows, self.context, dtype=torch.int64, device="meta")

    def entering(self, rows: int) -> tuple[Tensor, ...]:
        """Return all inputs of the first stage."""
        return (self.inputs(rows),)

    def boundary(self, edge: int, rows: int) -> Tensor:
        return self._crossing(rows)[edge][0]

    def outputs(self, rows: int) -> Tensor:
        return self._crossing(rows)[-1][0]

    def tensors(
        self, stage_index: int, num_stages: int, rows: int
    ) -> tuple[tuple[Tensor, ...], tuple[Tensor, ...]]:
        crossing = [self.entering(rows), *self._crossing(rows)]
        return crossing[stage_index], crossing[stage_index + 1]

    def values(self, edge: int) -> int:
        return sum(x.numel() for x in self._crossing(1)[edge] if x.is_floating_point())

    def has_gradients(self, edge: int) -> bool:
        return any(x.requires_grad for x in self._crossing(1)[edge])

    @functools.lru_cache(maxsize=16)  # noqa: B019  a run has one model
    def _crossing(self, rows: int) -> list[tuple[Tensor, ...]]:
        """Return the outputs of each stage."""
        return [*self._stages[-1]._crossing(self.entering(rows))][1:]

    def named_tensors(self, stages: Sequence[Any]) -> dict[str, Tensor]:
        """With LoRA, return only the trainable tensors; the others are in the base model's
        files."""
        found = {n: t for stage in stages for n, t in stage.named_tensors().items()}
        if self.config.lora.rank is None:
            return found
        return {name: tensor for name, tensor in found.items() if tensor.requires_grad}

    def with_weights(self) -> Any:
        """The whole model, whose only stage has its weights."""
        stage, base = self.only_stage, base_of(self.whole)
        # The stage shares its submodules with the model, but not the tensors of the root module.
        for tensors in ("_parameters", "_buffers"):
            getattr(base, tensors).update(getattr(stage, tensors))
        return self.whole

    @property
    def only_stage(self) -> Any:
        """The stage of a model that has a single one, with or without its weights."""
        (stage,) = self._stages
        return stage

    def base_tensor(self, name: str, like: Tensor) -> Tensor:
        """Return the value with which a tensor began the run; it may be mapped from its file.

        Raises:
            ConfigError: The source lacks the tensor, or has it in another shape than ``like``.
        """
        with _as_config_error(source := self.config.model.source):
            value = dict(self._stored.read([name])).get(name)
            if value is not None and value.shape == like.shape:
                return value
            part: Any = kept(self.only_stage, {name})
            if name not in part.state_dict():  # No stage has the towers.
                raise ValueError(f"it has no {name} of shape {tuple(like.shape)}")
            # A new layer is drawn as it was for the run, and anything else is refused.
            materialise([part], base_of(self.whole), Files(source), seed=self.config.train.seed)
            drawn: Tensor = part.state_dict()[name]
            return drawn

    @functools.cached_property
    def _stored(self) -> StoredWeights:
        return StoredWeights(base_of(self.whole), Files(self.config.model.source))

    @property
    def ties(self) -> Sequence[Tie]:
        owners: dict[str, list[int]] = {}
        shapes: dict[str, tuple[int, ...]] = {}
        for stage in self._stages:
            for name, parameter in stage.tied.items():
                owners.setdefault(name, []).append(stage.stage_index)
                shapes[name] = tuple(parameter.shape)
        return [Tie(shapes[name], tuple(stages)) for name, stages in owners.items()]

    def tied(self, stages: Sequence[Any]) -> dict[str, nn.Parameter]:
        return {name: p for stage in stages for name, p in stage.tied.items()}

"""A pipeline stage of an ordinary model: some of its pieces, and their place in the pipeline."""

from __future__ import annotations

import collections
import contextlib
import copy
import functools
import json
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch
from safetensors.torch import save_file
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from thinwire.models import _peft_internals
from thinwire.models._transformers_internals import CHECKPOINT_FUNCTION, route_without_values
from thinwire.models.activation_checkpointing import Checkpointing
from thinwire.models.files import INDEX
from thinwire.models.flattening.texts import FlatTexts
from thinwire.models.flattening.trial import Flattening, try_flattening
from thinwire.models.heads import build_head
from thinwire.models.images.inserting import StageImages
from thinwire.models.kernel_choice import generating
from thinwire.models.merging import count_prefix_tokens, merge_tokens
from thinwire.models.packing import MAX_PADDING, run_apart, run_unpadded, to_tuple
from thinwire.models.quantized import QuantizedLinear
from thinwire.models.releases import describe_outdated
from thinwire.models.routers import find_routers
from thinwire.pipeline import PipelineStage
from thinwire.pipeline.chunked_head import ChunkedHead
from thinwire.pipeline.request import row_lengths
from thinwire.pipeline.router_loss import Routers
from thinwire.utils import devices
from thinwire.utils.internal import Internal, internal


class Part(NamedTuple):
    """A part of a model, and the function that runs it.

    Attributes:
        module: The modules of the part.
        run: Called as ``run(stage, inputs, lengths, cache)``. ``inputs`` are the outputs of the
            previous part, ``lengths`` are the valid positions of each row or None for all, and
            ``cache`` is the result of ``new_cache`` if the inputs continue earlier ones.
        new_cache: Called as ``new_cache(stage)``. It is None if the part has no cache.
        packs: Whether ``run`` takes the lengths [rows, texts] of packed rows. Otherwise it is
            called once for each text.
        pieces: The numbers of its pieces, which ``split`` fills in.
    """

    module: nn.Module
    run: Callable[[ModelStage, tuple[Any, ...], Tensor | None, Any], Any]
    new_cache: Callable[[ModelStage], Any] | None = None
    packs: bool = False
    pieces: range = range(0)
    #: Whether ``run`` calls the model's own forward on one text, so that the stage can pack for it.
    can_flatten: Internal[bool] = False


class ModelStage(nn.Module):
    """One pipeline stage of a model, as returned by ``split`` and ``load``.

    A stage is an instance of the model's own class with fewer modules. Its parameters and buffers
    keep the names that they have in the whole model. The first stage takes the model's inputs,
    every other stage takes the outputs of the previous one, and the last stage returns the logits.

    Attributes:
        stage_index: The index of this stage, from 0.
        num_stages: The total number of stages.
        takes_lengths: Whether ``forward`` uses ``lengths``. A ``Pipeline`` then passes them.

    Example::

        model = nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 4))
        first, last = tw.split(model, 2)
        logits = last(first(torch.randn(2, 8)))
    """

    stage_index: int
    num_stages: int
    #: Whether ``forward`` wants the valid positions of each row; a ``Pipeline`` gives them.
    takes_lengths: bool
    #: The layouts of the inputs and outputs for a ``PipelineStage``, if there are several tensors.
    layouts: tuple[Any, Any] | None = None
    #: Set by ``balance_routers``, for a ``Pipeline``.
    routers: Routers | None = None
    #: Set by ``chunk_head``, for a ``Pipeline``.
    chunked_head: ChunkedHead | None = None
    _merged_tokens = 0
    #: If it is set, a causal model computes no padding, and packs texts up to so many tokens.
    tokens_per_pass: Internal[int | None] = None
    #: Chooses the blocks with activation checkpointing, if not all of them have it.
    checkpointing: Internal[Checkpointing | None] = None
    #: Returns the context in which a run lets the stage compute, so that trials do the same.
    autocast: Internal[Callable[[], Any]] = contextlib.nullcontext
    #: Lets the stage compute in float32 after an overflow of float16, if it may do so by itself.
    #: It returns whether it has changed.
    leave_float16: Internal[Callable[[], bool]] = staticmethod(lambda: False)
    #: The dtype in which generation's last output was computed, if a run widens it to float32.
    widened_from: Internal[torch.dtype | None] = None
    #: Arguments that the model gets in the current pass, instead of those of the adapter.
    _arguments: Mapping[str, Any] = {}
    #: The mask and the positions with which the current pass continues a cache of padded rows.
    _padding: Mapping[str, Tensor] = {}
    #: Set by a run with images, which gives ``forward`` the tokens with their ids as ``image_ids``.
    images: Internal[StageImages | None] = None
    _image_ids: Tensor | None = None  # of the current pass
    _flat_texts: FlatTexts | None = None  # likewise
    model_part: Internal[Part]
    first_names: Internal[Mapping[str, str]]  # the first name of each parameter that has several
    shared_names: Internal[frozenset[str]]  # the parameters that other stages have too
    meta_stages: Internal[Sequence[ModelStage]]  # all stages, on the meta device
    model_config: Internal[Any]  # of the transformers library, if the model has one

    def forward(
        self,
        *inputs: Tensor,
        lengths: Tensor | None = None,
        cache: Any = None,
        hidden: bool = False,
        prefix_rows: Internal[int] = 0,
        image_ids: Internal[Tensor | None] = None,
        padding: Internal[Mapping[str, Tensor] | None] = None,
    ) -> Any:
        """Run this stage.

        Args:
            *inputs: The outputs of the previous stage, or the model's inputs for the first stage.
            lengths: The number of valid positions in each row, int64 of shape ``[rows]``. By
                default, all positions are valid. For packed rows of a causal model, it is the
                length of each text, int64 of shape ``[rows, texts]``, with zeros after the last
                text. The texts in a row do not attend to each other.
            cache: The result of ``new_cache``, if the inputs continue earlier ones.
            hidden: Whether to return the input of the head instead of the logits. It requires a
                previous call of ``chunk_head``.

        Returns:
            The tensor or tuple of tensors that the next stage takes, or the logits.
        """
        run: Callable[..., Any]
        run = self._run_trunk if hidden else functools.partial(self.model_part.run, self)
        if image_ids is not None:  # As a further input, they are packed like the others.
            inputs = (*inputs, image_ids)
            run = functools.partial(self._run_with_images, run)
        if prefix_rows and not self.flattening.shares_prefixes:
            raise ValueError(
                f"stage {self.stage_index} got a shared prefix, but can't compute one; install the "
                "same version of transformers on all machines, or add --pipeline.share-prefix false"
            )
        if lengths is not None and prefix_rows:  # These leading rows hold a prefix of all others.
            return self._run_with_prefix(run, inputs, lengths, prefix_rows)
        if lengths is not None and lengths.dim() == 2 and lengths.min() < 0:
            return self._run_branches(run, inputs, lengths)
        if self.checkpointing is not None:
            self.checkpointing.choose(inputs[0].shape[:2].numel())
        # The estimate of memory counts a micro-batch with its padding.
        run_packed = functools.partial(self._run_packed, run, inputs[0].shape[:2].numel())
        if lengths is not None and (tokens := self._get_pass_limit(inputs[0], lengths)) is not None:
            return run_unpadded(run_packed, inputs, lengths, tokens)
        if lengths is not None and lengths.dim() == 2:
            return run_packed(inputs, lengths)
        if lengths is not None and self.tokens_per_pass is not None:
            # The models that pack are strictly causal, so no valid position sees the padding.
            lengths = None if self.packs else devices.upload(lengths, inputs[0].device)
        if cache is not None:
            self._padding = padding or {}
            with generating():
                return run(inputs, lengths, cache)
        output = run(inputs, lengths, None)
        if self._merged_tokens and self.stage_index < self.num_stages - 1:
            return merge_tokens(output, self._merged_tokens, count_prefix_tokens(self))
        return output

    @functools.cached_property
    @internal
    def flattening(self) -> Flattening:
        """How the stage runs several texts in one row. A run may restrict that."""
        is_language_model = hasattr(self, "generate") and not self.model_config.is_encoder_decoder
        if not (self.model_part.can_flatten and is_language_model):
            return Flattening()
        flattening: Flattening = try_flattening(self.whole_class, self.model_config)
        return flattening

    @property
    @internal
    def packs(self) -> bool:
        """Whether one pass can compute several texts of unequal lengths."""
        return self.model_part.packs or self.flattening.packs

    def _run_with_images(
        self, run: Callable[..., Any], inputs: tuple[Tensor, ...], *others: Any
    ) -> Any:
        self._image_ids = inputs[-1]
        try:
            return run(inputs[:-1], *others)
        finally:
            del self._image_ids

    def _run_with_prefix(
        self, run: Callable[..., Any], inputs: tuple[Tensor, ...], lengths: Tensor, prefix_rows: int
    ) -> Any:
        """Run all rows as one, in which each text attends to the prefix and to itself."""
        totals = row_lengths(lengths)
        if self.checkpointing is not None:
            self.checkpointing.choose(int(totals.sum()))
        samples = lengths.view(len(lengths), -1)[prefix_rows:].tolist()
        texts = FlatTexts.with_prefix(int(totals[:prefix_rows].sum()), samples)
        return run_unpadded(lambda x, _: self._run_flat(run, x, texts), inputs, totals, texts.width)

    def _run_branches(
        self, run: Callable[..., Any], inputs: tuple[Tensor, ...], lengths: Tensor
    ) -> Any:
        """Run packed rows in which some texts begin with tokens of the text before them."""
        if self.checkpointing is not None:
            self.checkpointing.choose(int(row_lengths(lengths).sum()))

        def run_pass(x: tuple[Tensor, ...], sizes: Tensor | None) -> Any:
            if sizes is None:
                return run(x, None, None)
            texts = FlatTexts.from_lengths(sizes, x[0].shape[1])
            if self.flattening.shares_prefixes:
                return self._run_flat(run, x, texts)
            return run_apart(lambda text: run(text, None, None), x, texts.locate_texts())

        tokens = max(self.tokens_per_pass or 0, inputs[0].shape[1])
        return run_unpadded(run_pass, inputs, lengths, tokens)

    def _run_packed(
        self,
        run: Callable[..., Any],
        planned: int,
        inputs: tuple[Tensor, ...],
        lengths: Tensor | None,
    ) -> Any:
        """Run rows with texts of ``lengths`` [rows, texts]; without these, a row is one text."""
        if lengths is None or self.model_part.packs:
            return run(inputs, lengths, None)
        texts = FlatTexts.from_lengths(lengths, inputs[0].shape[1])
        return self._run_flat(run, inputs, texts, planned)

    def _run_flat(
        self,
        run: Callable[..., Any],
        inputs: tuple[Tensor, ...],
        texts: FlatTexts,
        planned: int = 0,
    ) -> Any:
        """Run a pass over ``texts``, with memory for at least ``planned`` positions."""
        if texts.longest == texts.width and len(texts.rows) == 1:  # This is an ordinary text.
            return run(inputs, None, None)
        like = inputs[0]
        if not like.is_floating_point():
            like = torch.empty(0, dtype=next(self.parameters()).dtype, device=like.device)
        planned = max(planned, texts.longest_prefix + (self.tokens_per_pass or 0))
        with self.flattening.keep_apart(self, self.model_config, texts, like, planned) as arguments:
            self._arguments = arguments
            self._flat_texts = texts
            try:
                return run(inputs, None, None)
            finally:
                del self._arguments, self._flat_texts

    def _get_pass_limit(self, x: Tensor, lengths: Tensor) -> int | None:
        """Return up to how many tokens the texts of ``x`` share a pass; None runs it as it is."""
        is_packed = lengths.dim() == 2
        if is_packed and not self.packs:
            return 0
        if self.tokens_per_pass is None:
            return None
        if x.shape[:2].numel() <= MAX_PADDING * int(lengths.sum()):
            return None
        return max(self.tokens_per_pass, x.shape[1]) if self.packs else 0

    def _run_trunk(self, inputs: tuple[Tensor, ...], lengths: Tensor | None, cache: Any) -> Tensor:
        assert self.chunked_head is not None
        with self.chunked_head.bypass() as taken:
            self.model_part.run(self, inputs, lengths, cache)
        return taken[0].clone()  # schedules detach what a stage returns, and torch detaches no view

    def chunk_head(self) -> None:
        """Compute the head of a causal language model in chunks, to save memory.

        A ``Pipeline`` with an ``Objective`` then computes the head only at the trained positions,
        and never materializes the full logits. The loss and the gradients change only by rounding.
        Call it on the last stage, after its weights are loaded.

        Raises:
            ValueError: The head cannot be separated from the model.
        """
        with self.autocast():
            self.chunked_head = build_head(self, self.model_config)

    def merge_tokens(self, count: int) -> None:
        """Merge similar tokens of a vision transformer before each cut.

        Call it on every stage, before ``on_pipeline``.

        Args:
            count: The number of tokens to remove at each cut. With 0, merging is switched off.

        Raises:
            ValueError: The model is not a supported vision transformer.
        """
        if count:
            count_prefix_tokens(self)
        for stage in (self, *self.meta_stages):
            stage._merged_tokens = count  # noqa: SLF001

    def balance_routers(self, coefficient: float | None = None) -> None:
        """Add the load-balancing loss of a mixture of experts to the steps of a ``Pipeline``.

        Call it on every stage, before the pipeline is created.

        Args:
            coefficient: The weight of the loss; 0 switches it off. By default it is the
                configuration's ``router_aux_loss_coef``, and other models are left as they are.

        Raises:
            ValueError: A coefficient was given for a model without such a loss.
        """
        self.routers = find_routers(self, self.model_config, coefficient)

    def new_cache(self) -> Any:
        """Create an empty key-value cache for generating one text token by token.

        Returns:
            The object to pass to ``forward`` as ``cache``.

        Raises:
            ValueError: The model has no such cache.
        """
        if self.model_part.new_cache is None:
            raise ValueError(f"{self.whole_class.__name__} can't continue a text token by token")
        with self.autocast():
            return self.model_part.new_cache(self)

    @property
    def whole_class(self) -> type[nn.Module]:
        """The class of the model that this stage was split from."""
        return type(self).__mro__[2]

    def whole(self, *inputs: Any, **named: Any) -> Any:
        """Call the ``forward`` of the original model class on this stage's modules."""
        named |= self._arguments
        if named.get("use_cache"):  # A traced stage also runs without the cache, to learn shapes.
            named |= self._padding
        if self.images is None or self._image_ids is None:
            return super().forward(*inputs, **named)
        with self.images.insert(self, self._image_ids, self._flat_texts, named) as arguments:
            return super().forward(*inputs, **arguments)

    def named_tensors(self) -> dict[str, Tensor]:
        """Return the parameters and persistent buffers by their names in the whole model.

        A tied parameter appears once, under the same name in all stages.
        """
        tensors = self.state_dict(keep_vars=True)
        return {self.first_names.get(name, name): tensor for name, tensor in tensors.items()}

    @property
    def tied(self) -> dict[str, nn.Parameter]:
        """The trainable parameters that this stage shares with other stages, by name.

        A ``Pipeline`` sums their gradients across the stages, so that the copies stay equal.
        """
        parameters = {self.first_names.get(name, name): p for name, p in self.named_parameters()}
        shared = self.shared_names
        return {name: p for name, p in parameters.items() if name in shared and p.requires_grad}

    def arguments(self, *example: Tensor) -> tuple[tuple[Tensor, ...], tuple[Tensor, ...]]:
        """Infer the shapes and dtypes of this stage's inputs and outputs.

        Args:
            *example: One micro-batch of inputs to the whole model, on any device.

        Returns:
            Two tuples of tensors on the meta device, the inputs and the outputs. They are the
            ``input_args`` and ``output_args`` of a ``PipelineStage``.
        """
        *_, entering, leaving = self.trace_boundaries(example)
        return entering, leaving

    @internal
    def trace_boundaries(self, example: Sequence[Tensor]) -> Iterator[tuple[Tensor, ...]]:
        """Yield the inputs of the model, and then the outputs of each stage up to this one."""
        yield (leaving := tuple(x.to("meta") for x in example))
        known: dict[Hashable, tuple[Tensor, ...]] = {}
        for twin in self.meta_stages[: self.stage_index + 1]:
            kind = twin.shape_key(leaving)
            if kind in known:
                leaving = tuple(x.detach().requires_grad_(x.requires_grad) for x in known[kind])
                yield leaving
                continue
            try:
                with torch.enable_grad():
                    output = twin(*leaving)
            except Exception as error:
                if (old := describe_outdated()) is not None:
                    raise ValueError(old) from error
                raise
            leaving = tuple(x.detach().requires_grad_(x.requires_grad) for x in to_tuple(output))
            known[kind] = leaving
            yield leaving

    @internal
    def shape_key(self, inputs: Sequence[Tensor]) -> Hashable:
        """Return a key that stages share if they compute the same shapes from these ``inputs``.

        A pass without values takes a tenth of a second for a block, and most blocks are alike.
        """
        is_inner = 0 < self.stage_index < self.num_stages - 1
        # Only the blocks of a plain language model are known to depend on nothing else.
        is_plain = self.model_part.packs or self.model_part.can_flatten
        if not (is_inner and is_plain) or self._merged_tokens:
            return self.stage_index
        tensors = (*inputs, *self.parameters())
        layers = tuple(type(module).__qualname__ for module in self.modules())
        return layers, tuple((x.shape, x.dtype, x.requires_grad) for x in tensors)

    def save(self, folder: str | Path) -> None:
        """Save this stage's weights as one shard of an ordinary safetensors checkpoint.

        The first stage also writes the index, and the configuration if the model has one.
        ``from_pretrained`` and ``load`` can read the folder once it contains the shards of all
        stages.

        Args:
            folder: The folder of the checkpoint. It is created if it does not exist.

        Raises:
            ValueError: The model has adapters, which PEFT has to save, or quantized weights.
        """
        folder = Path(folder)
        files: dict[str, str] = {}
        for twin in reversed(self.meta_stages):  # the first stage saves a shared tensor
            files |= dict.fromkeys(twin.named_tensors(), _name_file(twin))
        if any(".base_layer." in name for name in files):
            raise ValueError("a model with adapters can't be saved stage by stage")
        if any(isinstance(module, QuantizedLinear) for module in self.modules()):
            raise ValueError("quantized weights are not saved; load their source again")
        folder.mkdir(parents=True, exist_ok=True)
        tensors = {n: t.detach().cpu() for n, t in self.named_tensors().items()}
        part = {n: t.contiguous() for n, t in tensors.items() if files[n] == _name_file(self)}
        save_file(part, folder / _name_file(self), metadata={"format": "pt"})
        if self.stage_index:
            return
        sizes = {n: t.nbytes for twin in self.meta_stages for n, t in twin.named_tensors().items()}
        index = {"metadata": {"total_size": sum(sizes.values())}, "weight_map": files}
        (folder / INDEX).write_text(json.dumps(index, indent=2) + "\n", encoding="utf-8")
        if self.model_config is not None:
            self.model_config.architectures = [self.whole_class.__name__]
            self.model_config.save_pretrained(folder)

    def on_pipeline(
        self, *example: Tensor, device: torch.device | str = "cpu", group: Any = None
    ) -> PipelineStage:
        """Move this stage to ``device``, and wrap it for use in a pipeline schedule.

        Args:
            *example: One micro-batch of the largest size, as input to the whole model. Its device
                and values do not matter.
            device: The device on which the stage runs.
            group: The process group of the pipeline, which is passed to ``PipelineStage``.

        Returns:
            The ``PipelineStage`` to pass to ``build_schedule`` and ``Pipeline``.
        """
        entering, leaving = self.arguments(*example)
        return PipelineStage(
            self.to(device), self.stage_index, self.num_stages, device, entering, leaving, group
        )


def _name_file(stage: ModelStage) -> str:
    return f"model-{stage.stage_index + 1:05}-of-{stage.num_stages:05}.safetensors"


@functools.cache
def _make_class(kind: type) -> type[ModelStage]:
    """Return the stage class for a model class."""
    return type(f"{kind.__name__}Stage", (ModelStage, kind), {"__module__": __name__})


def build_stages(model: nn.Module, parts: Sequence[Part], takes_lengths: bool) -> list[ModelStage]:
    """Return the stages of ``model`` that ``parts`` make, in order; they share its modules."""
    names = {id(p): name for name, p in model.named_parameters()}  # the first of several names
    owners = collections.Counter[str]()
    stages = []
    for index, part in enumerate(parts):
        stage = part.module
        kind: type = type(stage)
        stage.__class__ = _make_class(kind)
        assert isinstance(stage, ModelStage)
        stage.stage_index, stage.num_stages = index, len(parts)
        stage.takes_lengths, stage.model_part = takes_lengths, part._replace(module=nn.Identity())
        parameters = {
            name: names[id(p)] for name, p in stage.named_parameters(remove_duplicate=False)
        }
        stage.first_names = {name: first for name, first in parameters.items() if name != first}
        owners.update(set(parameters.values()))
        stages.append(stage)
    if left := set(names.values()) - owners.keys():
        raise ValueError(
            f"{type(model).__name__}: {', '.join(sorted(left)[:3])} would be in no stage; name all "
            "modules in its adapter"
        )
    shared = frozenset(name for name, count in owners.items() if count > 1)
    twins = _copy_to_meta(stages)
    for stage in stages:
        stage.shared_names, stage.meta_stages = shared, twins
        stage.model_config = getattr(model, "config", None)
    return stages


def _mix_without_values(mixture: nn.Module) -> None:
    """Let the copy of a router and its experts compute on the meta device."""
    for module in mixture.modules():
        if type(module).__name__ == "Qwen3MoeExperts":
            route_without_values(module)
        elif type(module).__name__ == "ParamWrapper":
            # PEFT can't add an adapter there. The output needs a gradient all the same.
            _peft_internals.deactivate(module)
            module.requires_grad_(any(x.requires_grad for x in module.parameters()))


def _copy_to_meta(stages: list[ModelStage]) -> list[ModelStage]:
    """Copies without memory: each tensor is replaced by one on the meta device."""
    copies: dict[int, Any] = {}
    for stage in stages:
        for p in stage.parameters():
            copies[id(p)] = nn.Parameter(p.detach().to("meta"), p.requires_grad)
        for buffer in stage.buffers():
            copies[id(buffer)] = buffer.detach().to("meta")
        # Each module has a dozen empty tables of hooks, which would take most of deepcopy's time.
        for module in stage.modules():
            for value in vars(module).values():
                if type(value) in (collections.OrderedDict, set) and not value:
                    copies[id(value)] = type(value)()
    twins = copy.deepcopy(stages, copies)
    for module in (module for twin in twins for module in twin.modules()):
        own = vars(module)
        if type(module).__name__ == "Qwen3MoeSparseMoeBlock":  # Traced mixtures have their own way.
            _mix_without_values(module)
        if isinstance(own.get("rope_type"), str):  # dynamic RoPE would read the positions
            own["rope_type"] = "default"
        if CHECKPOINT_FUNCTION in own:  # which may copy its inputs to the host
            own[CHECKPOINT_FUNCTION] = functools.partial(
                checkpoint, **getattr(own[CHECKPOINT_FUNCTION], "keywords", {})
            )
    return twins

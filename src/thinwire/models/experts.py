"""The fused experts of a mixture in a quantized format, with PEFT's LoRA on them.

transformers holds a projection of all experts in one parameter of three dimensions. Here each
expert's matrix becomes a ``QuantizedLinear``, which is dequantized only while it is multiplied.
A CPU multiplies expert by expert, and an accelerator many at once.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import itertools
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Self

import torch
from torch import Tensor, nn

from thinwire.models._peft_internals import has_swapped_features, replace_activation
from thinwire.models._transformers_internals import apply_gate, apply_norm, route_experts
from thinwire.models.batched_experts import Batches, Factors, SingleTokens
from thinwire.models.dequantizing import get_method, read_quantization
from thinwire.models.files import Files
from thinwire.models.kernel_choice import is_direct
from thinwire.models.quantized import quantize
from thinwire.models.stored_weights import list_tied_names, plain_name
from thinwire.models.widening import Parts, empty_parts, find_form
from thinwire.utils import devices
from thinwire.utils._torch_internals import own_parameters
from thinwire.utils.weight_formats import MXFP4

_IMPLEMENTATION = "thinwire_quantized"  # the name in transformers' ExpertsInterface
_PROJECTIONS = ("gate_up_proj", "up_proj", "down_proj")
_BATCHED = "Llama4TextExperts"  # It does not use that interface, but calls torch.bmm.
_IS_MXFP4 = "thinwire_is_mxfp4"  # the attribute that marks a module of experts


class QuantizedExperts(nn.ModuleList):
    """One projection of all experts, in the place of its parameter.

    Args:
        weight: The parameter's values, [experts, outputs, inputs].
        is_transposed: Whether ``weight`` is [experts, inputs, outputs] instead.
        form: The name of the format.
        device: Where the codes are kept.
        parts: The stacked buffers of all experts, if they are quantized already.
    """

    #: Returns other matrices to multiply with, [experts, outputs, inputs] on the host.
    substitute: Callable[[], Tensor] | None = None

    def __init__(
        self,
        weight: Tensor,
        is_transposed: bool,
        form: str,
        device: torch.device | str,
        parts: Mapping[str, Tensor] | None = None,
    ) -> None:
        super().__init__(nn.Linear(1, 1, bias=False, device="meta") for _ in weight)
        matrices = weight.mT if is_transposed else weight
        # The layers' buffers are views of these, from which one kernel gathers many experts.
        self._stacks = empty_parts(matrices.shape, form, str(device))
        for expert, (layer, matrix) in enumerate(zip(self, matrices, strict=True)):
            own = parts and {name: stack[expert] for name, stack in parts.items()}
            quantize(layer, matrix, form, own["codes"].device if own else "cpu", own)
            for name, stack in self._stacks.items():
                setattr(layer, name, stack[expert].copy_(getattr(layer, name)))
        self.shape, self.is_transposed = weight.shape, is_transposed
        #: The active adapters.
        self.adapters: list[Factors] = []

    def _apply(self, fn: Callable[[Tensor], Tensor], recurse: bool = True) -> Self:
        """Move or convert the stacks, as ``to`` asks, so that the buffers remain their views."""
        self._stacks = {name: fn(stack) for name, stack in self._stacks.items()}
        for name, stack in self._stacks.items():
            for expert, layer in enumerate(self):
                setattr(layer, name, stack[expert])
        return self

    @property
    def stacks(self) -> Parts:
        """The buffers of all experts."""
        return Parts(**self._stacks)

    def multiplies_directly(self, x: Tensor) -> bool:
        """Return whether the tokens ``x`` are to be multiplied with their experts' codes."""
        return not self.substitute and is_direct(x, find_form(self.stacks))

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def forward(self, inputs: Sequence[Tensor]) -> Tensor:
        """Project each expert's ``inputs`` [tokens, features], and concatenate the results."""
        matrices = self.substitute and self.substitute()
        if matrices is None and not inputs[0].is_cpu:
            counts = [len(x) for x in inputs]
            x = torch.cat([*inputs])
            if self.multiplies_directly(max(inputs, key=len)):
                chosen = devices.upload(torch.repeat_interleave(torch.tensor(counts)), x.device)
                return SingleTokens(chosen).project(x, self.stacks, self.adapters)
            return Batches(counts, x.device).project(x, self.stacks, self.adapters)
        dtype, outputs = inputs[0].dtype, []
        adapters = [
            (a.to(dtype).unbind(), (b * scaling).to(dtype).unbind())
            for a, b, scaling in self.adapters
        ]
        for expert, (layer, x) in enumerate(zip(self, inputs, strict=True)):
            if len(x):
                y = layer(x) if matrices is None else x @ matrices[expert].to(x).T
                for a, b in adapters:
                    y = torch.addmm(y, x @ a[expert], b[expert])
                outputs.append(y)
        return torch.cat(outputs)

    @classmethod
    def __torch_function__(cls, function: Any, types: Any, args: Any, kwargs: Any = None) -> Any:
        """Compute ``torch.bmm(x, self)``, where ``x`` is [experts, tokens, features]."""
        if function is not torch.bmm or kwargs:
            return NotImplemented
        x, experts = args
        return experts(x.unbind()).unflatten(0, x.shape[:2])


@torch.compiler.disable  # type: ignore[untyped-decorator]
def _run_experts(experts: Any, hidden_states: Tensor, indices: Tensor, weights: Tensor) -> Tensor:
    """Return the weighted sum of each token's experts, for transformers' ``ExpertsInterface``.

    Args:
        experts: The model's module, whose projections are ``QuantizedExperts``.
        hidden_states: [tokens, features].
        indices: The experts of each token, [tokens, top k].
        weights: Their weights, [tokens, top k].
    """
    chosen = indices.flatten()
    x = hidden_states.repeat_interleave(indices.shape[1], 0)
    projections = (getattr(experts, name) for name in _PROJECTIONS if hasattr(experts, name))
    batches: Batches | SingleTokens | None
    order = None
    if all(projection.multiplies_directly(hidden_states) for projection in projections):
        batches = SingleTokens(chosen.long())
    else:
        chosen, order = chosen.sort(stable=True)
        others = torch.arange(1, len(experts.down_proj), device=chosen.device)
        starts = torch.searchsorted(chosen, others).tolist()  # the layer's only wait for the device
        counts = [end - start for start, end in itertools.pairwise([0, *starts, len(chosen)])]
        batches = None if chosen.is_cpu else Batches(counts, chosen.device)
        # Both selections are permutations, so their gradients are the same in every run on a GPU.
        x = x.index_select(0, order)

    def project(name: str, x: Tensor) -> Tensor:
        projection = getattr(experts, name)
        y: Tensor
        if batches is None or projection.substitute:
            y = projection(x.split(counts))
        else:
            y = batches.project(x, projection.stacks, projection.adapters)
        if experts.has_bias:
            y = y + getattr(experts, f"{name}_bias").to(y.dtype).index_select(0, chosen)
        return y

    if experts.has_gate:
        x = apply_gate(experts, project("gate_up_proj", x))
    else:
        x = experts.act_fn(project("up_proj", x))
    x = project("down_proj", x)
    x = apply_norm(experts, x, chosen)
    if order is not None:
        x = x.index_select(0, order.argsort())
    return (x.view(*indices.shape, -1) * weights[..., None]).sum(1).to(hidden_states.dtype)


@contextlib.contextmanager
def _activate_adapters(wrapper: Any, names: Sequence[str]) -> Iterator[None]:
    """Activate the named adapters of PEFT's ``ParamWrapper`` as factors.

    PEFT itself adds their product to the weights, which builds the matrices of all experts.
    """
    projection = wrapper.get_param()
    before, added = projection.adapters, []
    for name in filter(wrapper.lora_A.__contains__, names):
        a = wrapper.lora_A[name].weight.unflatten(0, (len(projection), -1)).mT
        b = wrapper.lora_B[name].weight.unflatten(1, (-1, len(projection))).permute(2, 1, 0)
        scaling = wrapper.scaling[name]  # Applying it here would read all experts for each token.
        # Where PEFT assumes the other layout, as in Llama 4, its A is on the side of the outputs.
        is_reversed = projection.is_transposed == has_swapped_features(wrapper)
        added.append(((b * scaling).mT, a.mT, 1.0) if is_reversed else (a, b, scaling))
    projection.adapters = [*before, *added]
    try:
        yield
    finally:
        projection.adapters = before


def are_transposed(experts: Any) -> bool:
    """Return whether the projections of a module are [experts, inputs, outputs]."""
    return type(experts).__name__ == _BATCHED or experts.is_transposed


def mark_mxfp4(model: nn.Module, files: Files) -> None:
    """Mark the experts that a checkpoint has in MXFP4, so that quantizing keeps their values."""
    paths = {name.rpartition(".")[0] for name in find_quantizable_experts(model)}
    if not paths or get_method(read_quantization(files), files.source) != MXFP4:
        return
    # A checkpoint may have some experts unpacked. A plan needs no weights, and assumes none.
    with contextlib.suppress(OSError, ValueError):
        stored = files.weights()
        paths = {x for x in paths if not any(f"{x}.{name}" in stored for name in _PROJECTIONS)}
    for path in paths:
        setattr(model.get_submodule(path), _IS_MXFP4, True)


def is_mxfp4(model: nn.Module, name: str) -> bool:
    """Return whether ``name`` is a projection of experts that ``mark_mxfp4`` has marked."""
    path, _, projection = name.rpartition(".")
    return projection in _PROJECTIONS and hasattr(model.get_submodule(path), _IS_MXFP4)


def choose_form(model: nn.Module, name: str, form: str) -> str:
    """Return the format of the weight ``name`` in a model that is quantized to ``form``."""
    return MXFP4 if is_mxfp4(model, name) else form


def quantize_experts(
    model: nn.Module,
    name: str,
    weight: Tensor,
    form: str,
    device: torch.device | str,
    parts: Mapping[str, Tensor] | None = None,
) -> None:
    """Replace the quantizable projection ``name`` by ``weight`` in ``form``.

    If ``parts`` has the stacked buffers already, only the shape of ``weight`` is used.

    Raises:
        ValueError: A value is not finite.
    """
    path, _, projection = name.rpartition(".")
    experts: Any = model.get_submodule(path)
    quantized = QuantizedExperts(weight, are_transposed(experts), form, device, parts)
    delattr(experts, projection)
    setattr(experts, projection, quantized)
    if type(experts).__name__ != _BATCHED:
        experts.config = copy.copy(experts.config)  # The model's is shared with wide experts.
        route_experts(experts.config, _IMPLEMENTATION, _run_experts)
    while path.endswith(".base_layer"):  # PEFT nests one wrapper for each adapted parameter.
        path = path.removesuffix(".base_layer")
        wrapper: Any = model.get_submodule(path)
        if wrapper.parameter_name == projection:
            replace_activation(wrapper, functools.partial(_activate_adapters, wrapper))


def find_quantizable_experts(model: nn.Module) -> set[str]:
    """Return the names of the fused projections whose layout is known, unless they are shared or
    PEFT trains them whole."""
    shared = {name for names in list_tied_names(model) for name in names}
    found: set[str] = set()
    for path, module in model.named_modules():
        has_interface = all(hasattr(module, key) for key in ("_apply_gate", "has_gate"))
        if (has_interface or type(module).__name__ == _BATCHED) and "modules_to_save" not in path:
            own = {f"{path}.{n}": p for n, p in own_parameters(module).items() if n in _PROJECTIONS}
            counts = {len(p) if p is not None and p.dim() == 3 else 0 for p in own.values()}
            if counts == {getattr(module, "num_experts", None)} and shared.isdisjoint(own):
                found |= own.keys()
    return found


def list_wide_experts(stages: Sequence[nn.Module]) -> list[str]:
    """Return the names of the experts' matrices that are not quantized, with * for a layer."""
    return sorted(
        {
            re.sub(r"\.\d+\.", ".*.", plain_name(name))
            for stage in stages
            for path, module in stage.named_modules()
            if "experts" in f"{path} {type(module).__name__}".lower()
            for name, parameter in module.named_parameters(path, recurse=False)
            if parameter.dim() > 1 and not re.search("lora_|bias|norm", name)
        }
    )

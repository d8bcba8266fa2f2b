"""Styles for torch's ``parallelize_module`` whose all-reduce and all-gather take a codec.

Parameters become the DTensors that torch's styles of the same names make, so that checkpoints and
optimizers see no difference.
"""

from __future__ import annotations

import functools
from abc import abstractmethod

from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Placement, Replicate, Shard, distribute_tensor
from torch.distributed.tensor.parallel import ParallelStyle

from thinwire.codecs import Codec
from thinwire.model_parallel.collective import Collective, stateless
from thinwire.model_parallel.tensor import TensorGroup

_WHOLE, _SHARDED = Replicate(), Shard(-1)


class _CodedStyle(ParallelStyle):
    """The base of the tensor-parallel styles; see ``ColwiseParallel`` for the arguments."""

    #: The placements of weight and bias, and of the input and output that they work with.
    _parameters: tuple[Placement, Placement]
    _layouts: tuple[Placement, Placement]

    def __init__(
        self,
        forward: str | Codec = "int8",
        backward: str | Codec = "int8",
        *,
        input_layouts: Placement | None = None,
        output_layouts: Placement | None = None,
        collective: Collective | None = None,
    ) -> None:
        super().__init__()
        self._coders, self._collective = (stateless(forward), stateless(backward)), collective
        self._input = input_layouts or self._layouts[0]
        self._output = output_layouts or self._layouts[1]
        for layout in (self._input, self._output):
            if layout not in (_WHOLE, _SHARDED):
                raise ValueError(f"a layout is Replicate() or Shard(-1), not {layout!r}")

    @abstractmethod
    def _multiply(
        self, group: TensorGroup, x: Tensor, weight: Tensor, bias: Tensor | None
    ) -> Tensor:
        """Apply this rank's shard of the layer."""

    def _apply(self, module: nn.Module, device_mesh: DeviceMesh) -> nn.Module:
        if type(module).forward is not nn.Linear.forward:
            raise ValueError(
                f"tw.{type(self).__name__} takes an nn.Linear, not {type(module).__name__}; give "
                "that a style of torch, in the same plan"
            )
        for name, placement in zip(("weight", "bias"), self._parameters, strict=True):
            if (whole := getattr(module, name)) is not None:
                spread = distribute_tensor(
                    whole, device_mesh, [placement], src_data_rank=self.src_data_rank
                )
                module.register_parameter(name, nn.Parameter(spread, whole.requires_grad))
        collective = Collective.of(self._collective or device_mesh.get_group())
        group = TensorGroup(collective, *self._coders)
        module.forward = functools.partial(self._forward, module, group)
        return module

    def _forward(self, module: nn.Module, group: TensorGroup, x: Tensor) -> Tensor:
        weight, bias = module.weight, module.bias
        assert isinstance(weight, DTensor)
        if isinstance(x, DTensor):
            x = x.redistribute(placements=[self._input]).to_local()
        x = _laid_out(group, x, self._input, self._layouts[0])
        local_bias = bias.to_local() if isinstance(bias, DTensor) else None
        y = self._multiply(group, x, weight.to_local(), local_bias)
        return _laid_out(group, y, self._layouts[1], self._output)


class ColwiseParallel(_CodedStyle):
    """Shards an ``nn.Linear`` by output features, and compresses its communication.

    Use it with ``parallelize_module`` in place of PyTorch's style of the same name. Each rank
    computes some of the output features, and the gradients of the input are summed over the ranks.
    The parameters become DTensors, and the layer returns a plain tensor.

    Args:
        forward: The codec of activations. It is used only for the all-gather that a sharded input
            or a replicated output needs.
        backward: The codec for the all-reduce of the input's gradient.
        input_layouts: The layout of the input, ``Replicate()`` or ``Shard(-1)``.
            Default: ``Replicate()``.
        output_layouts: The layout of the output, ``Replicate()`` or ``Shard(-1)``.
            Default: ``Shard(-1)``.
        collective: The :class:`Collective` that sends the tensors. If None, the one that all
            layers on the mesh share is used.

    Raises:
        ValueError: If a layout is not supported, or if the style is applied to a module that is
            not an ``nn.Linear``.
        SpecError: If a codec is invalid or works only on the links of a pipeline.

    Example::

        mlp = nn.Sequential(nn.Linear(128, 512), nn.GELU(), nn.Linear(512, 128))
        plan = {"0": tw.ColwiseParallel(backward="int8"), "2": tw.RowwiseParallel()}
        parallelize_module(mlp, mesh, plan)
    """

    _parameters, _layouts = (Shard(0), Shard(0)), (_WHOLE, _SHARDED)

    def _multiply(
        self, group: TensorGroup, x: Tensor, weight: Tensor, bias: Tensor | None
    ) -> Tensor:
        return group.by_columns(x, weight, bias)


class RowwiseParallel(_CodedStyle):
    """Shards an ``nn.Linear`` by input features, and compresses its communication.

    Use it with ``parallelize_module`` in place of PyTorch's style of the same name. Each rank
    takes some of the input features, and the outputs are summed over the ranks. The parameters
    become DTensors, and the layer returns a plain tensor.

    Args:
        forward: The codec for the all-reduce of the output.
        backward: The codec of gradients. It is used only for the all-gather that a replicated
            input or a sharded output needs in the backward pass.
        input_layouts: The layout of the input, ``Replicate()`` or ``Shard(-1)``.
            Default: ``Shard(-1)``.
        output_layouts: The layout of the output, ``Replicate()`` or ``Shard(-1)``.
            Default: ``Replicate()``.
        collective: The :class:`Collective` that sends the tensors. If None, the one that all
            layers on the mesh share is used.

    Raises:
        ValueError: If a layout is not supported, or if the style is applied to a module that is
            not an ``nn.Linear``.
        SpecError: If a codec is invalid or works only on the links of a pipeline.

    Example::

        mlp = nn.Sequential(nn.Linear(128, 512), nn.GELU(), nn.Linear(512, 128))
        plan = {"0": tw.ColwiseParallel(), "2": tw.RowwiseParallel(forward="int8")}
        parallelize_module(mlp, mesh, plan)
    """

    _parameters, _layouts = (Shard(1), _WHOLE), (_SHARDED, _WHOLE)

    def _multiply(
        self, group: TensorGroup, x: Tensor, weight: Tensor, bias: Tensor | None
    ) -> Tensor:
        return group.by_rows(x, weight, bias)


def _laid_out(group: TensorGroup, x: Tensor, given: Placement, wanted: Placement) -> Tensor:
    if given == wanted:
        return x
    return group.gather(x) if wanted == _WHOLE else group.split(x)

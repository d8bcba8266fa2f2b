"""Residual networks for small images, cut into stages between their blocks.

The boundary is one float tensor ``[rows, channels, height, width]``, as it leaves the ReLU at the
end of a block. A parameter's first value depends on its global name and the seed alone.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor, nn
from torch.nn import functional

from thinwire.app.config.config import Config, ConfigError
from thinwire.app.config.model_kind import read_model_json
from thinwire.app.runs.stored_settings import is_kept
from thinwire.app.tasks.base import Model
from thinwire.app.tasks.stage import BuiltInStage
from thinwire.app.tasks.vision import architecture
from thinwire.app.tasks.vision.architecture import BLOCKS
from thinwire.app.tasks.vision.cuts import stage_ends
from thinwire.models.files import Files, read
from thinwire.models.initial_weights import draw
from thinwire.models.shrinking.layers import LAYOUT, apply_layout
from thinwire.utils.console.words import one_line


class BasicBlock(nn.Module):
    """Two 3x3 convolutions, each with BatchNorm, beside a shortcut."""

    def __init__(self, block: architecture.Block) -> None:
        super().__init__()
        self.conv1 = _make_conv(block.inputs, block.outputs, 3, block.stride)
        self.bn1 = nn.BatchNorm2d(block.outputs)
        self.conv2 = _make_conv(block.outputs, block.outputs, 3, 1)
        self.bn2 = nn.BatchNorm2d(block.outputs)
        self.downsample = None
        if block.inputs != block.outputs:
            self.downsample = nn.Sequential(
                _make_conv(block.inputs, block.outputs, 1, block.stride),
                nn.BatchNorm2d(block.outputs),
            )

    def forward(self, x: Tensor) -> Tensor:
        y = functional.relu(self.bn1(self.conv1(x)))
        y = self.bn2(self.conv2(y))
        return functional.relu(y + (x if self.downsample is None else self.downsample(x)))


def _make_conv(inputs: int, outputs: int, size: int, stride: int) -> nn.Conv2d:
    return nn.Conv2d(inputs, outputs, size, stride, padding=size // 2, bias=False)


class ResNetStage(BuiltInStage):
    """The blocks ``first`` to before ``stop``; the first stage has the stem, the last the head."""

    def __init__(
        self, kind: str, stage_index: int, first: int, stop: int, channels: int, classes: int
    ) -> None:
        super().__init__(stage_index)
        blocks = BLOCKS[kind]
        self.has_stem, self.has_head = first == 0, stop == len(blocks)
        if self.has_stem:
            self.conv1 = _make_conv(channels, blocks[0].inputs, 3, 1)
            self.bn1 = nn.BatchNorm2d(blocks[0].inputs)
        self.block_names = [block.name for block in blocks[first:stop]]
        for block in blocks[first:stop]:
            layer, _, number = block.name.partition(".")
            if not hasattr(self, layer):
                self.add_module(layer, nn.ModuleDict())
            self.get_submodule(layer).add_module(number, BasicBlock(block))
        if self.has_head:
            self.fc = nn.Linear(blocks[-1].outputs, classes)

    def forward(self, x: Tensor) -> Tensor:
        if self.has_stem:
            x = functional.relu(self.bn1(self.conv1(x)))
        for name in self.block_names:
            x = self.get_submodule(name)(x)
        if self.has_head:
            x = self.fc(x.mean((2, 3)))
        return x

    def freeze(self, names: Sequence[str]) -> None:
        """Freeze the named blocks and the stem. Their BatchNorm keeps its running statistics
        fixed."""
        frozen = [self.get_submodule(name) for name in self.block_names if name in names]
        if self.has_stem and names:
            frozen += [self.conv1, self.bn1]
        for module in frozen:
            module.requires_grad_(False).eval()


class ResNet(Model):
    """The network of a run, for images of ``shape``: channels, height and width."""

    is_stochastic = False

    def __init__(self, config: Config, shape: tuple[int, int, int], classes: int) -> None:
        self.config, self.shape, self.classes = config, shape, classes
        self.kind = config.model.kind
        self._stops = stage_ends(config)
        self._frozen = [block.name for block in BLOCKS[self.kind][: config.train.frozen]]

    @property
    def num_parameters(self) -> int:
        with torch.device("meta"):
            stages = [self._make_stage(index) for index in range(len(self._stops))]
        return sum(p.numel() for stage in stages for p in stage.parameters())

    @property
    def frozen_summary(self) -> str:
        return f"the stem and {len(self._frozen)} of {len(BLOCKS[self.kind])} blocks"

    def _make_stage(self, index: int) -> ResNetStage:
        first = self._stops[index - 1] if index else 0
        stop = self._stops[index]
        stage = ResNetStage(self.kind, index, first, stop, self.shape[0], self.classes)
        if (source := self.config.model.path) is not None:
            leaves = tuple(name for name, layer in stage.named_modules() if not [*layer.children()])
            with _wrap_checkpoint_errors(source):
                layout = read_model_json(source)[LAYOUT]
                stage_layout = {n: sizes for n, sizes in layout.items() if n.startswith(leaves)}
                apply_layout(stage, stage_layout)
        return stage

    def build_stages(self, indices: Sequence[int]) -> list[BuiltInStage]:
        stages: list[BuiltInStage] = []
        for index in indices:
            with torch.device("meta"):
                stage = self._make_stage(index)
            stage.to_empty(device="cpu")
            _init_weights(stage, self.config.train.seed)
            if (source := self.config.model.path) is not None and not is_kept(source):
                with _wrap_checkpoint_errors(source):
                    files, names = Files(source), {name: name for name in stage.state_dict()}
                    stage.load_state_dict(read(files, names, files.weights()))
            stage.freeze(self._frozen)
            stages.append(stage)
        return stages

    def meta_input(self, rows: int) -> Tensor:
        return torch.empty(rows, *self.shape, device="meta")

    def meta_boundary(self, edge: int, rows: int) -> Tensor:
        stop = self._stops[edge]
        before = BLOCKS[self.kind][:stop]
        _, height, width = self.shape
        for block in before:
            height, width = -(-height // block.stride), -(-width // block.stride)
        shape = (rows, before[-1].outputs, height, width)
        return torch.empty(shape, device="meta", requires_grad=stop > len(self._frozen))

    def meta_output(self, rows: int) -> Tensor:
        return torch.empty(rows, self.classes, device="meta", requires_grad=True)

    def named_tensors(self, stages: Sequence[BuiltInStage]) -> dict[str, Tensor]:
        return {
            name: tensor
            for stage in stages
            for name, tensor in stage.state_dict(keep_vars=True).items()
        }


@contextlib.contextmanager
def _wrap_checkpoint_errors(source: str) -> Iterator[None]:
    try:
        yield
    except (LookupError, AttributeError, ValueError, RuntimeError) as error:
        raise ConfigError(
            f"--model.path {source} is damaged, or for other images: {one_line(error)}"
        ) from None


def _init_weights(stage: ResNetStage, seed: int) -> None:
    """Draw uniform initial weights.

    Convolutions get the fan-out scale of He et al., and the head is scaled by its fan-in.
    """
    with torch.no_grad():
        for module in stage.modules():
            if isinstance(module, nn.BatchNorm2d):
                module.reset_running_stats()
        for name, parameter in stage.named_parameters():
            if parameter.ndim == 4:
                outputs, _, height, width = parameter.shape
                draw(parameter, math.sqrt(6 / (outputs * height * width)), seed, name)
            elif parameter.ndim == 2:
                draw(parameter, 1 / math.sqrt(parameter.shape[1]), seed, name)
            else:
                parameter.fill_(float(name.endswith("weight")))

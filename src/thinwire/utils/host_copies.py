"""Keeps the tensors of nested tuples, lists and dictionaries on the host for a while."""

from __future__ import annotations

import dataclasses
from typing import Any

import torch
from torch import Tensor

from thinwire.utils._torch_internals import tree_map_only


@dataclasses.dataclass(frozen=True)
class _HostTensor:
    """A tensor on the host, and the device that it came from."""

    values: Tensor
    device: torch.device


def save_to_host(tree: Any, copy: bool = True) -> Any:
    """Return a tree whose tensors are on the host. Without ``copy``, those of a CPU are shared."""
    return tree_map_only(Tensor, lambda x: _HostTensor(x.to("cpu", copy=copy), x.device), tree)


def restore_from_host(tree: Any, device: str | None = None, copy: bool = True) -> Any:
    """Return a tree of ``save_to_host`` with its tensors on ``device``, or else on their own."""
    return tree_map_only(_HostTensor, lambda x: x.values.to(device or x.device, copy=copy), tree)

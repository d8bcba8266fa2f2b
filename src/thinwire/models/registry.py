"""Finds the adapter of a model: a registered one, or one that is found by tracing the model."""

from __future__ import annotations

import sys
from collections.abc import Callable

from torch import Tensor, nn

from thinwire.models.adapter import Adapter, Transformer
from thinwire.models.tracing.watched import trace_model
from thinwire.utils import spec

Maker = Callable[[nn.Module], Adapter]
_ADAPTERS: dict[str, Adapter | Maker] = {}


def register_adapter(model: type[nn.Module] | str, adapter: Adapter | Maker) -> None:
    """Register the adapter with which ``split`` and ``load`` cut the models of a class.

    Subclasses use the same adapter unless another one is registered for them. A subclass that
    overrides ``forward`` inherits only a ``Transformer`` adapter.

    Args:
        model: The model class, or its top-level package and class name as a string, such as
            ``"timm.VisionTransformer"``.
        adapter: The adapter, or a function that receives a model and returns its adapter.

    Example::

        tw.register_adapter(MyModel, tw.Chain("embed", "blocks.*", "norm", "head"))
        stages = tw.split(MyModel(), 2)
    """
    name = model if isinstance(model, str) else _make_key(model)
    _ADAPTERS[name] = adapter
    spec.note(sys._getframe(1).f_globals["__name__"], name)  # the module that calls  # noqa: SLF001


def find_adapter(model: nn.Module, example: Tensor | tuple[Tensor, ...] | None = None) -> Adapter:
    """Return the registered adapter of a model, or else one that is found by tracing it.

    ``example`` is one micro-batch of inputs. Models outside the transformers library can only be
    traced with it; otherwise a ValueError shows how to write an adapter.
    """
    for kind in type(model).__mro__:
        registered = _ADAPTERS.get(_make_key(kind))
        if registered is None:
            continue
        adapter = registered if isinstance(registered, Adapter) else registered(model)
        runs_itself = isinstance(adapter, Transformer)
        same = getattr(type(model), "forward", None) is getattr(kind, "forward", None)
        if runs_itself or same:  # else it is another model
            return adapter
    if example is not None or _make_key(type(model)).startswith("transformers."):
        return trace_model(model, example)
    name = type(model).__name__
    lists = nn.ModuleList | nn.Sequential
    children = ", ".join(
        f"'{child}.*'" if isinstance(module, lists) else f"'{child}'"
        for child, module in model.named_children()
    )
    raise ValueError(
        f"{name} is not a known architecture; give example=, one micro-batch of model inputs, "
        "or, if its modules run one after the other, "
        f"write tw.register_adapter({name}, tw.Chain({children})), or see docs/guides/models.md"
    )


def _make_key(kind: type) -> str:
    return f"{kind.__module__.partition('.')[0]}.{kind.__name__}"

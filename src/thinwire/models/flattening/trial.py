"""Finds out on a small copy of a model how it computes flattened texts as it does separate ones."""

from __future__ import annotations

import contextlib
import copy
import functools
import logging
import warnings
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from thinwire.models._transformers_internals import find_blocks, get_attention
from thinwire.models.flattening.masks import MaskForm, list_mask_forms, make_arguments
from thinwire.models.flattening.mixers import WholeTexts
from thinwire.models.flattening.small_copy import MAX_TOKENS, build_small_copy
from thinwire.models.flattening.texts import FlatTexts
from thinwire.models.packing import to_tuple
from thinwire.utils.console.words import one_line

_PREFIX = 5
_RESTS = (6, MAX_TOKENS - _PREFIX, 2)
#: Rounding stays below 1e-5 of the outputs, and a token that sees too much is off by over 1e-2.
_TOLERANCE = 3e-4


class Flattening(NamedTuple):
    """How a model runs several texts in one row.

    Attributes:
        mask_form: The ``attention_mask`` that it takes, or None if it can't flatten texts.
        mixers: The classes of its layers that have to see whole texts.
        shares_prefixes: Whether the texts of a row may continue one copy of their prefix.
        obstacle: The reason why it can't flatten texts, or can't share a prefix.
    """

    mask_form: MaskForm | None = None
    mixers: tuple[type, ...] = ()
    shares_prefixes: bool = False
    obstacle: str = ""

    @property
    def packs(self) -> bool:
        """Whether a row may hold several texts."""
        return self.mask_form is not None

    @contextlib.contextmanager
    def keep_apart(
        self, model: nn.Module, config: Any, texts: FlatTexts, like: Tensor, planned: int = 0
    ) -> Iterator[Mapping[str, Any]]:
        """Prepare a model or stage for a pass over ``texts``, and yield arguments for its forward.

        Args:
            model: The model or stage.
            config: The configuration of the whole model.
            texts: The texts of the pass.
            like: A tensor with the device and the dtype of the hidden states.
            planned: The positions of the largest pass, for which there is enough memory.
        """
        assert self.mask_form is not None
        may_split = not torch.compiler.is_compiling()
        arguments = make_arguments(config, self.mask_form, texts, like, may_split)
        if not self.mixers:
            yield arguments
            return
        with WholeTexts(texts, like.device, planned).apply_to(model, self.mixers):
            yield arguments


_RESULTS: dict[tuple[type, str, str | None], Flattening] = {}


@torch.compiler.disable  # type: ignore[untyped-decorator]
def try_flattening(model_class: type, config: Any) -> Flattening:
    """Return how a causal language model of the transformers library flattens texts.

    A configuration may ask for the model's own router loss, which fails on the masks of flattened
    texts. Stages never compute that loss, so the trial does not either.
    """
    if getattr(config.get_text_config(), "output_router_logits", False):
        config = copy.deepcopy(config)
        config.get_text_config().output_router_logits = False
    attention = get_attention(config.get_text_config())
    key = model_class, config.to_json_string(use_diff=False), attention
    if key not in _RESULTS:
        try:
            with isolate_trial():
                _RESULTS[key] = _run_trial(build_small_copy(model_class, config))
        except Exception as error:  # noqa: BLE001  An unusual model fails in any way.
            obstacle = f"a small copy of the model does not run ({one_line(error)})"
            _RESULTS[key] = Flattening(obstacle=obstacle)
    return _RESULTS[key]


@contextlib.contextmanager
def isolate_trial() -> Iterator[None]:
    """Keep the trial and its caller from affecting each other, and hide the copy's warnings."""
    logger = logging.getLogger("transformers")
    level = logger.level
    logger.setLevel(logging.ERROR)
    try:
        with (
            torch.random.fork_rng(devices=[]),
            torch.autocast("cpu", enabled=False),
            torch.no_grad(),
            warnings.catch_warnings(action="ignore"),
        ):
            yield
    finally:
        logger.setLevel(level)


def _run_trial(model: Any) -> Flattening:
    """Try each form of mask, first with a shared prefix and then without."""
    vocabulary = model.config.get_text_config().vocab_size
    shared = FlatTexts.with_prefix(_PREFIX, [[size] for size in _RESTS])
    # Special tokens lie at either end of a vocabulary.
    tokens = vocabulary // 4 + torch.arange(shared.width) % max(vocabulary // 2, 1)
    texts = [tokens[places] for places in shared.locate_texts()]
    mixers = _find_mixers(model, texts[-1])
    expected = torch.cat([_run_model(model, text) for text in texts])
    packed = FlatTexts([[*map(len, texts)]], len(expected))
    obstacle = ""
    for flat, row in ((shared, tokens), (packed, torch.cat(texts))):
        differs = False
        for form in list_mask_forms(model.config):
            flattening = Flattening(form, mixers, flat is shared, obstacle)
            try:
                with flattening.keep_apart(model, model.config, flat, expected) as arguments:
                    output = _run_model(model, row, **arguments)
            except Exception:  # noqa: BLE001  The model does not take this form.
                continue
            if is_close(output[torch.cat(flat.locate_texts())], expected):
                return flattening
            differs = True
        obstacle = "a small copy of the model failed on such a row"
        if differs:
            obstacle = "a small copy of the model gave other results that way"
    return Flattening(obstacle=obstacle)


def _run_model(model: Any, tokens: Tensor, **arguments: Any) -> Tensor:
    logits: Tensor = model(input_ids=tokens[None], use_cache=False, **arguments).logits
    return logits[0]


def is_close(output: Tensor, expected: Tensor) -> bool:
    """Return whether each token's values are the expected ones, up to rounding."""
    errors = (output - expected).norm(dim=-1)
    return bool((errors <= _TOLERANCE * expected.norm(dim=-1)).all())


def _find_mixers(model: Any, text: Tensor) -> tuple[type, ...]:
    """Return the classes of the layers in blocks that mix positions, other than attention."""
    mixes: dict[type, bool] = {}
    with contextlib.ExitStack() as stack:
        for block in find_blocks(model):
            for layer in block.children():
                if not any(hasattr(module, "is_causal") for module in layer.modules()):
                    hook = functools.partial(_change_first_token, mixes, len(text))
                    stack.enter_context(layer.register_forward_hook(hook, with_kwargs=True))
        _run_model(model, text)
    return tuple(kind for kind, is_mixer in mixes.items() if is_mixer)


def _change_first_token(
    mixes: dict[type, bool], tokens: int, layer: nn.Module, args: Any, kwargs: Any, output: Any
) -> None:
    """Run a layer again with another first token, and note whether the later outputs change."""
    x = args[0] if args else kwargs.get("hidden_states")
    output = to_tuple(output)[0]
    is_by_position = all(isinstance(y, Tensor) and y.shape[:-1] == (1, tokens) for y in (x, output))
    if type(layer) in mixes or not is_by_position:
        return
    changed = torch.cat([x[:, -1:], x[:, 1:]], dim=1)
    if args:
        other = layer.forward(changed, *args[1:], **kwargs)
    else:
        other = layer.forward(**kwargs | {"hidden_states": changed})
    mixes[type(layer)] = not is_close(to_tuple(other)[0][:, 1:], output[:, 1:])

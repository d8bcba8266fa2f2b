"""The facts about a pretrained model that several phases and processes of a command ask for."""

from __future__ import annotations

import dataclasses
import hashlib
import json
import pkgutil
from pathlib import Path
from typing import Any

from thinwire.app.config.config import CAUSAL, KINDS, Config
from thinwire.app.tasks.base import TooFewBlocks, Undivided
from thinwire.app.tasks.pretrained import adapters
from thinwire.app.tasks.pretrained.meta_model import (
    build_meta_model,
    drop_towers,
    read_max_positions,
    wrap_model_errors,
)
from thinwire.models import find_adapter, split
from thinwire.models.experts import is_mxfp4
from thinwire.models.files import Files
from thinwire.models.flattening.masks import MaskForm
from thinwire.models.flattening.trial import Flattening
from thinwire.models.stored_weights import list_tied_names
from thinwire.models.tables import find_token_tables
from thinwire.models.tracing.inputs import pools_last_token
from thinwire.utils.console.words import counted
from thinwire.utils.disk import write_atomically


@dataclasses.dataclass(frozen=True)
class ModelFacts:
    """The properties of a model that depend neither on its weights nor on its dtype or cuts."""

    blocks: int
    cut_obstacle: str  # the end of a sentence that says why there is only one block
    positions: int  # of the longest sequence
    input_name: str
    vocab_size: int | None
    pools_last_token: bool
    has_ties: bool
    device_parameters: int  # without the towers, and the tables that may stay in RAM
    mxfp4_parameters: int  # those of them that a quantized run holds in MXFP4
    expert_lora_parameters: int  # at least, for adapters of rank 1 on fused experts
    attention_targets: str
    default_targets: adapters.DefaultTargets | None  # None unless PEFT has accepted some
    flattening: Flattening  # before a run restricts it

    def check_stages(self, config: Config) -> None:
        """Raise ``Undivided`` if the model can't be cut, or else ``TooFewBlocks``."""
        if self.blocks == 1 < config.num_stages:
            raise Undivided(
                f"{config.model.path} can't be cut{self.cut_obstacle}",
                f"--nproc 1, or replicas by --parallel.data {config.processes} "
                f"--nproc {config.processes}",
            )
        if config.num_stages > self.blocks:
            raise TooFewBlocks(
                f"{counted(config.num_stages, 'stage')} but {config.model.path} has {self.blocks} "
                "blocks: a stage needs a block; lower --nproc or --pipeline.stages"
            )


_KNOWN: dict[str, ModelFacts] = {}


def load_facts(config: Config, scratch: Path | None = None, try_lora: bool = False) -> ModelFacts:
    """Return the facts of a run's model, which is built only if no process has found them yet.

    Args:
        config: The run's settings.
        scratch: The folder in which the processes of a command share the facts. A process
            remembers them, so only its first call needs it, which is usually that of ``load_data``.
        try_lora: Whether to examine the model anew, and find its ``default_targets`` too.

    Raises:
        ConfigError: The model can't be built.
    """
    source = config.model.files
    with wrap_model_errors(source):
        stored = Files(source).need("config.json").read_bytes()
    inputs = source, stored, config.model.kind, config.plugin
    key = hashlib.sha256(repr(inputs).encode()).hexdigest()[:16]
    path = scratch and scratch / f"facts-{key}.json"
    if key not in _KNOWN and path and path.exists():
        _KNOWN[key] = _parse_facts(json.loads(path.read_bytes()))
    if key not in _KNOWN or try_lora:
        _KNOWN[key] = _examine_model(config, try_lora)
    if path and (try_lora or not path.exists()):
        write_atomically(path, json.dumps(vars(_KNOWN[key]), default=_format_name))
    return _KNOWN[key]


def _examine_model(config: Config, try_lora: bool) -> ModelFacts:
    model = build_meta_model(config)
    held, _ = drop_towers(model)
    adapter = find_adapter(model)
    tables = {table.weight for table in find_token_tables(model)}
    stacks = [x for name, x in held.named_parameters() if adapters.is_expert_stack(name, x)]
    flattening = Flattening()
    if KINDS[config.model.kind] == CAUSAL:
        flattening = split(held, 1, adapter=adapter)[0].flattening
    return ModelFacts(
        blocks=adapter.pieces(model),
        cut_obstacle=adapter.limit,
        positions=read_max_positions(model.config),
        input_name=model.main_input_name,
        vocab_size=getattr(model.config.get_text_config(), "vocab_size", None),
        pools_last_token=pools_last_token(model),
        has_ties=bool(list_tied_names(model)),
        device_parameters=sum(x.numel() for x in held.parameters() if x not in tables),
        mxfp4_parameters=sum(
            x.numel() for name, x in held.named_parameters() if is_mxfp4(held, name)
        ),
        expert_lora_parameters=sum(len(x) * sum(x.shape[1:]) for x in stacks),
        attention_targets=adapters.attention_targets(model),
        default_targets=adapters.choose_default_targets(model, config) if try_lora else None,
        flattening=flattening,
    )


def _format_name(value: MaskForm | type) -> str:
    if isinstance(value, MaskForm):
        return value.name
    return f"{value.__module__}:{value.__qualname__}"


def _parse_facts(fields: dict[str, Any]) -> ModelFacts:
    form, names, *rest = fields.pop("flattening")
    # The file may name classes, since this command has written it into a folder of its own.
    mixers = tuple(map(pkgutil.resolve_name, names))
    if fields["default_targets"] is not None:
        fields["default_targets"] = adapters.DefaultTargets(*fields["default_targets"])
    return ModelFacts(**fields, flattening=Flattening(form and MaskForm[form], mixers, *rest))

"""Chooses how ``thinwire eval`` reads other data, so that like models get the same tokens."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from thinwire.app.config.config import CAUSAL, KINDS, WHOLE, Config
from thinwire.app.launch.local import processes
from thinwire.app.runs import inference_settings
from thinwire.app.runs.stored_run import StoredRun


def choose_date(runs: Sequence[Path]) -> str | None:
    """Return the date that chat templates write for all these runs: the latest of their own."""
    dates = (StoredRun(run).read_config().data.date for run in runs)
    return max(filter(None, dates), default=None)


def select_whole(
    folder: Path, config: Config, given: dict[str, Any], is_dpo: bool
) -> tuple[dict[str, Any], str | None]:
    """Return the settings that score all of other data, and the request's ``thinking``."""
    values = given | {"data.validation": WHOLE}
    if KINDS[config.model.kind] != CAUSAL:
        return values, None

    def choose_settings() -> tuple[dict[str, Any], str | None]:
        asking, thinking = _read_asking(folder, given)
        if is_dpo:
            return asking | {"data.thinking": thinking}, None
        # For its loss, a chat thinks if it has reasoning.
        asking |= {"data.thinking": None, "data.long_texts": "split"}
        return asking | _treat_file(folder, asking | values, given.get("data.loss")), thinking

    chosen, thinking = processes.run_in_fork(choose_settings)
    return chosen | values, given.get("data.thinking") or thinking


def _read_asking(folder: Path, given: dict[str, Any]) -> tuple[dict[str, Any], str | None]:
    """Return the settings with which a run is asked, and apart from them its mode of thinking.

    They come from the record that its exports carry too, not from the settings of its training.
    """
    from thinwire.app.tasks.pretrained.chats.chat_setup import load_chat_setup
    from thinwire.app.tasks.pretrained.tokens import Tokenizer

    of_model = {name: value for name, value in given.items() if not name.startswith("data.")}
    trained = inference_settings.load_to_evaluate(folder, of_model)
    tokenizer = Tokenizer.of_run(trained, folder)
    setup = load_chat_setup(trained, folder, tokenizer)
    arguments = dict(setup.arguments)
    thinking = None
    switch = tokenizer.thinking and tokenizer.thinking.switch
    if switch and switch.name in arguments:
        del arguments[switch.name]
        thinking = "on" if setup.thinks else "off"
    written = json.dumps(arguments) if arguments else None
    values = {"data.system": setup.system, "data.chat_template_kwargs": written}
    if not trained.train.dpo or given.get("train.dpo") is False:
        values["data.loss"] = "completion" if setup.joins_texts else "all"
    return values, thinking


def _treat_file(folder: Path, values: dict[str, Any], loss: str | None) -> dict[str, Any]:
    """Return the settings with which ``finetune`` would read the data. Raises ConfigError."""
    from thinwire.app.planning.resolve.treatment import treat_texts
    from thinwire.app.tasks.pretrained.tokens import Tokenizer

    # The context was chosen for the run's own data.
    config = inference_settings.load_to_evaluate(folder, values | {"model.context": 0})
    treatment = treat_texts(config, Tokenizer.from_config(config), loss)
    chosen: dict[str, Any] = {"data.loss": treatment.loss, "data.pack": treatment.pack}
    if treatment.pack:  # Other samples take 8,192 tokens, or more if the run has.
        chosen["model.context"] = treatment.context
    return chosen


def lacks_pairs(config: Config) -> bool:
    """Return whether the data have no chosen and rejected answers. Raises DataError."""
    from thinwire.app.data.columns import NoPairsError
    from thinwire.app.tasks.reading import make_hf_data_request

    try:
        make_hf_data_request(config).read()
    except NoPairsError:
        return True
    return False

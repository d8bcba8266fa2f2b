"""Tiny random models of the families of 2026, with their published classes and chat templates.

``todays.toml`` has their sizes. transformers is imported only by the functions, so that this file
can be imported with a release that lacks some of the families.
"""

from __future__ import annotations

import copy
import importlib.metadata
import json
import math
import random
import tomllib
from pathlib import Path
from typing import Any

import torch

_ENTRIES = tomllib.loads(Path(__file__).with_suffix(".toml").read_text())
FAMILIES = tuple(_ENTRIES)

#: The words of the chats. Each is one token, with or without a space before it.
WORDS = [
    *("apple", "bread", "cloud", "dance", "eagle", "field", "glass", "horse", "island", "juice"),
    *("kite", "lemon", "moon", "needle", "ocean", "paper", "queen", "road", "stone", "table"),
]
#: What the templates write around a message.
_ROLES = ["system", "developer", "user", "assistant", "model", "thought", "final"]
#: A text is split into words, runs of line breaks and single other characters.
_PIECES = r" ?\p{L}+|\n+|."


def _entry_of(name: str) -> dict[str, Any]:
    entry = copy.deepcopy(_ENTRIES[name])
    if "like" in entry:
        return _entry_of(entry["like"]) | entry
    return entry


def _special_tokens(entry: dict[str, Any]) -> list[str]:
    """Return a family's special tokens in the order of their ids, which begin at 0."""
    return [
        *entry["tokens"].values(),
        *entry.get("stops", []),
        *entry["markers"],
        *entry.get("media", {}).values(),
    ]


def tokenizer_of(name: str) -> Any:
    """Return a byte-level BPE with the family's special tokens and its real chat template."""
    from tokenizers import Regex, Tokenizer, decoders, models, pre_tokenizers, trainers
    from transformers import PreTrainedTokenizerFast

    entry = _entry_of(name)
    bpe = Tokenizer(models.BPE())
    bpe.pre_tokenizer = pre_tokenizers.Sequence(
        [
            pre_tokenizers.Split(Regex(_PIECES), "isolated"),
            pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False),
        ]
    )
    bpe.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        special_tokens=_special_tokens(entry),
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        show_progress=False,
    )
    # Like the real tokenizers, this one has a single token for two line breaks.
    bpe.train_from_iterator([f"{word} {word}\n\n" for word in WORDS + _ROLES], trainer)
    bpe.add_tokens(["<think>", "</think>"])
    # Importing TRL would take seconds.
    templates = importlib.metadata.distribution("trl").locate_file("trl/chat_templates")
    template = Path(str(templates), f"{entry['template']}.jinja").read_text(encoding="utf-8")
    return PreTrainedTokenizerFast(tokenizer_object=bpe, chat_template=template, **entry["tokens"])


def _build_config(name: str, changes: dict[str, Any]) -> Any:
    """Return the published configuration, with these changes to its language model."""
    import transformers

    entry = _entry_of(name)
    special = _special_tokens(entry)
    text: dict[str, Any] = {"bos_token_id": None}
    for role, token in entry["tokens"].items():
        text[f"{role}_id"] = special.index(token)
    text |= entry["published"] | changes
    if "hidden_size_per_layer_input" in text:
        text.setdefault("vocab_size_per_layer_input", text["vocab_size"])
    config_class = getattr(transformers, entry["architecture"]).config_class
    if "tower" not in entry:
        return config_class(architectures=[entry["architecture"]], **text)
    tower = entry["tower"]
    if "out_hidden_size" in tower:
        tower["out_hidden_size"] = text["hidden_size"]
    return config_class(
        architectures=[entry["architecture"]],
        text_config=text,
        vision_config=tower,
        tie_word_embeddings=text.get("tie_word_embeddings", False),
        **{setting: special.index(token) for setting, token in entry["media"].items()},
    )


def published_config(name: str, **changes: Any) -> Any:
    """Return the configuration with the real sizes of the language model; its tower is tiny."""
    config = _build_config(name, changes)
    config.dtype = torch.bfloat16
    return config


def config_of(name: str, **changes: Any) -> Any:
    """Return the tiny configuration; ``changes`` are for its language model."""
    # With weights of the usual size, the loss would hardly depend on what a token attends to.
    common = {"vocab_size": 512, "initializer_range": 0.06}
    return _build_config(name, common | _entry_of(name)["tiny"] | changes)


def build(name: str, **changes: Any) -> Any:
    """Return the tiny model in float32, with the same random weights each time."""
    import transformers

    entry = _entry_of(name)
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(11)
        model = getattr(transformers, entry["architecture"])(config_of(name, **changes))
    stops = [entry["tokens"]["eos_token"], *entry.get("stops", [])]
    model.generation_config.eos_token_id = [_special_tokens(entry).index(stop) for stop in stops]
    return model


def save(name: str, folder: Path | str, **changes: Any) -> str:
    """Write the tiny model and its tokenizer, and return the folder.

    The weights are float32, unless ``changes`` has another ``dtype``.
    """
    dtype = changes.pop("dtype", torch.float32)
    build(name, **changes).to(dtype).save_pretrained(folder)
    tokenizer_of(name).save_pretrained(folder)
    return str(folder)


def save_published_config(name: str, folder: Path | str) -> str:
    """Write the configuration of real size and a tokenizer, but no weights; return the folder."""
    published_config(name).save_pretrained(folder)
    tokenizer_of(name).save_pretrained(folder)
    return str(folder)


def write_chats(
    path: Path | str,
    count: int = 24,
    system: int = 0,
    shortest: int = 20,
    longest: int = 160,
    seed: int = 0,
) -> str:
    """Write chats of one to three exchanges as JSON lines, and return the path.

    All begin with the same system prompt of ``system`` tokens, if that is not 0. The other
    messages of a chat have between ``shortest`` and ``longest`` tokens together, of which two
    thirds are answers. Short chats are the more frequent. The template adds tokens of its own.
    """
    generator = random.Random(seed)

    def draw_message(role: str, tokens: int) -> dict[str, str]:
        return {"role": role, "content": " ".join(generator.choices(WORDS, k=max(tokens, 1)))}

    opening = [draw_message("system", system)] if system else []
    lines = []
    for _ in range(count):
        tokens = math.exp(generator.uniform(math.log(shortest), math.log(longest)))
        exchanges = generator.randint(1, 3)
        question = round(tokens / exchanges / 3)
        answer = round(tokens / exchanges) - question
        messages = list(opening)
        for _ in range(exchanges):
            messages.append(draw_message("user", question))
            messages.append(draw_message("assistant", answer))
        lines.append(json.dumps({"messages": messages}) + "\n")
    Path(path).write_text("".join(lines))
    return str(path)

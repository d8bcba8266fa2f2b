"""Short chats of natural text, among which are invented facts that a model has to memorize."""

from __future__ import annotations

import json
import random
from pathlib import Path

from benchmarks.fewer_bits.chats import Chat, list_chats

THINGS = (
    *("ladder", "drill", "paint", "rope", "lamp", "cable", "hammer", "tent", "pump", "clock"),
    *("radio", "camera", "bucket", "mirror", "blanket", "printer", "engine", "brush", "helmet"),
    *("basket", "candle", "battery", "map", "saw", "glue", "chain", "fan", "flag", "net", "drum"),
    *("bell", "wheel", "kettle", "shovel", "torch", "rug", "vase", "oar", "hose", "stool"),
)
COLOURS = ("red", "blue", "green", "black", "white", "yellow", "grey", "brown")
ROOMS = ("attic", "cellar", "garage", "kitchen", "office", "shed", "hall", "barn")
#: Each fact is taught with all of these questions, and scored with the first and a reworded one.
QUESTIONS = ("Where is the {}?", "Where do we keep the {}?", "I am looking for the {}.")
REWORDED = "Have you seen my {} anywhere? I need it today."
NATURAL = 130
HELD_OUT = 64
_MAX_CHARACTERS = 230  # of a natural chat


def _write_rows(file: Path, chats: list[Chat]) -> None:
    with file.open("w") as lines:
        for question, answer in chats:
            # A template's own system message would be half of such a chat.
            messages = zip(
                ("system", "user", "assistant"), ("Answer.", question, answer), strict=True
            )
            row = {"messages": [{"role": role, "content": text} for role, text in messages]}
            print(json.dumps(row), file=lines)


def write(folder: Path) -> None:
    """Write the chats for training and validation, ``facts.jsonl`` and ``reworded.jsonl``."""
    source = random.Random(0)
    natural = [chat for chat in list_chats() if len("".join(chat)) <= _MAX_CHARACTERS]
    answers = {
        thing: f"In the {source.choice(COLOURS)} box in the {source.choice(ROOMS)}."
        for thing in THINGS
    }
    facts = [(question.format(thing), answers[thing]) for question in QUESTIONS for thing in THINGS]
    training = [*facts, *natural[HELD_OUT : HELD_OUT + NATURAL]]
    source.shuffle(training)
    _write_rows(folder / "train.jsonl", training)
    _write_rows(folder / "validation.jsonl", natural[:HELD_OUT])
    _write_rows(folder / "facts.jsonl", facts[: len(THINGS)])
    _write_rows(folder / "reworded.jsonl", [(REWORDED.format(x), answers[x]) for x in THINGS])

"""Chats of natural text, made of the manual and the standard library of the running Python."""

from __future__ import annotations

import ast
import random
import sysconfig
from collections.abc import Iterator
from pathlib import Path
from pydoc_data.topics import topics

Chat = tuple[str, str]


def _of_the_manual(source: random.Random) -> Iterator[Chat]:
    """Yield a request to continue each paragraph, or to quote from it."""
    parts = (part for name in sorted(topics) for part in topics[name].split("\n\n"))
    # Several topics repeat a paragraph, which must not be both trained on and held out.
    for paragraph in dict.fromkeys(" ".join(part.split()) for part in parts if part[:1].isalpha()):
        words = paragraph.split()
        if len(words) < 30:
            continue
        given = source.randrange(10, min(40, len(words) - 12))
        text = " ".join(words[:given])
        if source.random() < 0.25:
            yield f"{text}\nQuote the last words.", " ".join(words[given - 8 : given])
        else:
            yield f"Continue:\n{text}", " ".join(words[given : given + source.randrange(12, 40)])


def _of_the_library() -> Iterator[Chat]:
    """Yield a request for the docstring of each short function."""
    for file in sorted(Path(sysconfig.get_path("stdlib")).glob("*.py")):
        for node in ast.walk(ast.parse(file.read_bytes())):
            if not isinstance(node, ast.FunctionDef):
                continue
            docstring = " ".join((ast.get_docstring(node) or "").split())
            if 50 < len(docstring) < 200:
                node.body = node.body[1:]
                code = ast.unparse(node)
                if 50 < len(code) < 160:
                    yield f"Document this function.\n{code}", docstring


def list_chats() -> list[Chat]:
    """Return all chats in a fixed random order. No two have the same answer."""
    source = random.Random(0)
    chats = [*_of_the_manual(source), *_of_the_library()]
    questions = {answer: question for question, answer in chats}
    answers = source.sample(sorted(questions), k=len(questions))
    return [(questions[answer], answer) for answer in answers]

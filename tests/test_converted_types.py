"""msgspec can read every type that the source converts from JSON.

It looks at a type only when that is first converted, which may happen only among several machines.
"""

import ast
import dataclasses
import importlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, get_args, get_type_hints

import msgspec
import pytest

import thinwire
from thinwire.app.config.choices import Arrangement, Recipe
from thinwire.app.config.given import Given
from thinwire.app.config.requests import ArrangeRequest, Request
from thinwire.app.launch.comparing import Line
from thinwire.app.launch.pairing.exchange import Answer, Question
from thinwire.app.launch.peers import _ResumedRun
from thinwire.app.runs.run_info import RunInfo
from thinwire.models.generate.messages import Sampling, encode_message

SOURCE = Path(thinwire.__file__).parent
#: The types that reach ``msgspec.convert`` in a variable.
PASSED = [*get_args(Request), *get_type_hints(RunInfo).values()]
PASSED += [Answer, Question, Line, Recipe, _ResumedRun]


def iter_named_types() -> Iterator[Any]:
    """Yield the types that the calls of ``msgspec.convert`` name."""
    for path in sorted(SOURCE.rglob("*.py")):
        text = path.read_text(encoding="utf-8")
        if "msgspec.convert(" not in text:
            continue
        parts = path.relative_to(SOURCE.parent).with_suffix("").parts
        names = vars(importlib.import_module(".".join(parts)))
        for node in ast.walk(ast.parse(text)):
            if not isinstance(node, ast.Call) or ast.unparse(node.func) != "msgspec.convert":
                continue
            kind = node.args[1]
            for choice in (kind.body, kind.orelse) if isinstance(kind, ast.IfExp) else (kind,):
                if not ast.unparse(choice).startswith("kind"):
                    yield eval(ast.unparse(choice), dict(names))


def test_msgspec_supports_every_converted_type() -> None:
    named = [*iter_named_types()]
    assert named
    for kind in (*named, *PASSED):
        msgspec.json.Decoder(kind)  # This raises TypeError for a union that is ambiguous.
        # msgspec would only accept an instance of a class that it does not know.
        assert "CustomType" not in repr(msgspec.inspect.type_info(kind)), kind


def test_a_request_comes_back_from_json() -> None:
    recipe = Recipe(validation=0.1, lr=1e-4, reasons=["why"])
    request = ArrangeRequest(Given({"train.lr": 1}, ["train.lr"]), recipe, Arrangement(order=[1]))
    values = json.loads(json.dumps(dataclasses.asdict(request))) | {"unknown": 1}
    assert msgspec.convert(values, ArrangeRequest) == request


@pytest.mark.parametrize("values", [{"lr": 0.1, "rank": 8}, {"rank": 8, "lr": 0.1}])
def test_the_settings_of_a_recipe_ignore_the_order_of_keys(values: dict[str, Any]) -> None:
    assert [*msgspec.convert(values, Recipe).settings] == ["lora.rank", "train.lr"]


def test_a_message_is_encoded_alike_whichever_keys_its_json_had() -> None:
    sampling = msgspec.convert({"seed": 3, "temperature": 0.5}, Sampling)
    codec = thinwire.codec("raw")
    assert encode_message(sampling, codec) == encode_message(Sampling(0.5, seed=3), codec)

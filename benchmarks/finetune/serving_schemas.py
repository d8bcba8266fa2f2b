"""How many sampled answers of ``thinwire serve`` are valid for their schema, and what that costs.

SmolLM2-135M-Instruct is split over two hosts at 20 Mbit/s. Each seed gives an answer with the
schema, and then a free one of at most as many tokens. The times are the client's, so they include
compiling the schema. It needs root, iproute2 and nftables, and takes about a quarter of an hour.

python -m benchmarks.finetune.serving_schemas
"""

from __future__ import annotations

import argparse
import json
import tempfile
import time
from functools import partial
from pathlib import Path

import jsonschema
import openai

from benchmarks.finetune import serving
from tests.network.nets import Net

QUESTION = "Invent a traveller, and describe them in JSON."
MAX_TOKENS = 1000  # far more than the schema needs


def describe_object(**properties: dict) -> dict:
    """Return the schema of an object that has exactly these properties."""
    closed = {"required": [*properties], "additionalProperties": False}
    return {"type": "object", "properties": properties, **closed}


TEXT = {"type": "string", "maxLength": 24}
SCHEMA = describe_object(
    name=TEXT,
    age={"type": "integer", "minimum": 0, "maximum": 120},
    home=describe_object(city=TEXT, is_abroad={"type": "boolean"}),
    vehicle={"enum": ["train", "ferry", "bicycle"]},
    languages={"type": "array", "items": TEXT, "minItems": 1, "maxItems": 3},
)
RESPONSE_FORMAT = {"type": "json_schema", "json_schema": {"name": "traveller", "schema": SCHEMA}}


def time_answer(client: openai.OpenAI, **fields: object) -> dict:
    messages = [{"role": "user", "content": QUESTION}]
    began = time.perf_counter()
    completion = client.chat.completions.create(
        model="", messages=messages, temperature=1, **fields
    )
    seconds = time.perf_counter() - began
    text = completion.choices[0].message.content
    return {"text": text, "tokens": completion.usage.completion_tokens, "seconds": seconds}


def sample_answers(count: int) -> None:
    """Print the answers of ``count`` seeds, with and without the schema."""
    ask = partial(time_answer, serving.make_client())
    # This caches the prompt, and lets the server prepare its vocabulary for schemas.
    ask(response_format=RESPONSE_FORMAT, max_tokens=2)
    guided = []
    free = []
    for seed in range(count):
        guided.append(ask(seed=seed, response_format=RESPONSE_FORMAT, max_tokens=MAX_TOKENS))
        free.append(ask(seed=seed, max_tokens=guided[-1]["tokens"]))
    print(json.dumps([guided, free]))


def is_valid(text: str) -> bool:
    try:
        jsonschema.validate(json.loads(text), SCHEMA)
    except (ValueError, jsonschema.ValidationError):
        return False
    return True


def measure(count: int) -> dict:
    with tempfile.TemporaryDirectory() as folder, Net(Path(folder)) as net:
        office, attic = serving.make_hosts(net)
        serve = partial(serving.exec_command, "serve", serving.MODEL, "--nodes=2")
        office.run(serve, **serving.ENVIRONMENT)
        line = office.shows(r"thinwire (join .*)\n", 120)[1]
        attic.typed(*line.split(), **serving.ENVIRONMENT)
        office.shows(r":8000/v1", 300)
        client = office.run(partial(sample_answers, count))
        net.completes(client, seconds=120 * (count + 1))
        guided, free = json.loads(client.out.read_text())
    return {
        "answers": count,
        "valid": sum(is_valid(answer["text"]) for answer in guided),
        "different": len({answer["text"] for answer in guided}),
        "guided_tokens_per_s": serving.compute_rate(guided),
        "free_tokens_per_s": serving.compute_rate(free),
        "share_of_speed": serving.compute_rate(guided) / serving.compute_rate(free),
        "guided": guided,
        "free": free,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--answers", type=int, default=50, help="the number of seeds")
    parser.add_argument("--json", action="store_true", help="print JSON, with all answers")
    options = parser.parse_args()
    result = measure(options.answers)
    if options.json:
        print(json.dumps(result, indent=1))
        return
    print(f"{result['valid']} of {result['answers']} answers are valid")
    print(f"{result['different']} of them are different")
    print(f"without the schema: {result['free_tokens_per_s']:.2f} tokens a second")
    print(f"with it: {result['guided_tokens_per_s']:.2f}, or {result['share_of_speed']:.1%}")


if __name__ == "__main__":
    main()

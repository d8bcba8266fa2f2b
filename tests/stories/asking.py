"""Checks that a run, its exports and its continuation are asked in one way by every command."""

import collections
import functools
import http.client
import json
import shutil

import transformers

from tests.models import seeing
from tests.ports import reserve_port
from tests.stories.inputs import render_chat
from tests.stories.log import list_texts
from tests.stories.verdicts import expect
from thinwire.models.images.table import FIRST_ID

_QUESTION = "apple bread"
_IMAGE = "asked.png"
_TOLERANCE = 3e-4  # of a loss in float32, for a merge


def ask_alike(run):
    """Type each command for each form of the model, and report all that differs at once."""
    inputs = run.inputs
    system, thinks = _find_habits(inputs)
    models = _make_models(run, thinks)
    _write_chats(inputs, "asked.jsonl", [_QUESTION], thinks, inputs.story.sees)
    plain = _render_prompt(inputs, system, thinks, has_image=False)
    shown = _render_prompt(inputs, system, thinks, has_image=inputs.story.sees)

    faults = []
    scores = {"tuned": {}, "base": {}}
    for model, has_base in models.items():
        evaluated = _evaluate(run, model, has_base)
        for score in evaluated.document["scores"]:
            is_base = has_base and score["model"] == "base"  # eval calls a whole model so too.
            scores["base" if is_base else "tuned"][model] = score["loss"]
        scored = [text.ids[: len(shown)] for text in list_texts(evaluated.log, "val")]
        asked = {
            "eval": (scored, shown),
            "eval --generate": (evaluated.prompts, shown),
            "generate": (_generate(run, model).prompts, shown),
            "chat": (_chat(run, model).prompts, plain),
            "serve": (_serve(run, model).prompts, plain),
        }
        for command, (prompts, expected) in asked.items():
            distinct = {_to_plain(inputs, prompt) for prompt in prompts}
            if distinct != {expected}:
                texts = [inputs.tokenizer.decode(x) for x in (expected, *distinct - {expected})]
                faults.append(f"{command} {model} has {texts[1:]} instead of {texts[0]!r}")
    for kind, losses in scores.items():
        if max(losses.values()) - min(losses.values()) > _TOLERANCE:
            faults.append(f"the {kind} model scores {losses}")
    expect(not faults, "every command asks every form of a model as it was trained", *faults)


def _find_habits(inputs):
    """Return the system prompt of most training chats, and whether most have thinking on."""
    options = inputs.story.options
    rows = [record.row for record in inputs.files.records[inputs.files.trained[0]]]
    systems = collections.Counter()
    num_thinking = 0
    for row in rows:
        chat = row.get("messages") or row["prompt"] + row["chosen"]
        has_system = chat[0]["role"] == "system"
        systems[chat[0]["content"] if has_system else options.get("--data.system", "")] += 1
        num_thinking += "reasoning_content" in chat[-1]
    system, count = systems.most_common(1)[0]
    if 2 * count <= len(rows):
        system = ""
    if "--data.thinking" in options:
        return system, options["--data.thinking"] == "on"
    answer = {"role": "assistant", "content": "island", "reasoning_content": "needle"}
    written = render_chat(inputs.tokenizer, [{"role": "user", "content": _QUESTION}, answer], None)
    writes_thoughts = "needle" in inputs.tokenizer.decode(written)
    return system, writes_thoughts and 2 * num_thinking >= len(rows)


def _make_models(run, thinks):
    """Return the forms of the run's model, each with whether it shares the run's base."""
    inputs = run.inputs
    result = inputs.find_result("run")
    has_adapter = result.name == "adapter"
    # Outside of the run's folder, nothing but their own files says how they are asked.
    shutil.copytree(result, inputs.folder / "copied")
    run.terminal.type("export", "run", "--to=hf", "--dtype=float32", "--out=whole")
    _write_chats(inputs, "more.jsonl", ["moon", "road", "lemon"], thinks, has_image=False)
    words = ["--train.epochs=1", "--train.lr=1e-12", "--train.examples=0", "--data.validation=0"]
    run.terminal.type("finetune", "copied", "more.jsonl", *words, "--nproc=1", "--out=more")
    return {"run": True, "copied": has_adapter, "whole": False, "more": has_adapter}


def _write_chats(inputs, name, questions, thinks, has_image):
    """Write chats without a system prompt, which the model has to add."""
    answer = {"role": "assistant", "content": "island needle"}
    if thinks:
        answer["reasoning_content"] = "road"
    rows = [{"messages": [{"role": "user", "content": text}, answer]} for text in questions]
    if has_image:
        seeing.draw_image(0, 72, 48).save(inputs.folder / _IMAGE)
        rows = [row | {"images": [_IMAGE]} for row in rows]
    (inputs.folder / name).write_text("".join(json.dumps(row) + "\n" for row in rows))


def _render_prompt(inputs, system, thinks, has_image):
    """Return the tokens that transformers makes of the question with the exported files."""
    content = _QUESTION
    if has_image:
        content = [{"type": "image"}, {"type": "text", "text": _QUESTION}]
    chat = [{"role": "system", "content": system}] if system else []
    chat.append({"role": "user", "content": content})
    options = inputs.prompt_options
    exported = inputs.folder / "copied"
    tokenizer = transformers.AutoTokenizer.from_pretrained(exported)
    ids = render_chat(tokenizer, chat, None, **options)
    if "enable_thinking" in inputs.tokenizer.chat_template:
        switched = render_chat(inputs.tokenizer, chat, None, enable_thinking=thinks, **options)
        texts = [tokenizer.decode(x) for x in (ids, switched)]
        expect(ids == switched, "the exported template thinks as the run's chats do", *texts)
    if has_image:
        processor = seeing.load_processor(exported)
        images = [[str(inputs.folder / _IMAGE)]]
        text = tokenizer.decode(ids)
        ids = processor(text=[text], images=images, add_special_tokens=False)["input_ids"][0]
    return tuple(map(int, ids))


def _to_plain(inputs, ids):
    """Return a prompt with the model's placeholder for each token of an image."""
    if not inputs.story.sees:
        return tuple(ids)
    placeholder = transformers.AutoConfig.from_pretrained(inputs.base).image_token_id
    return tuple(placeholder if token >= FIRST_ID else token for token in ids)


def _evaluate(run, model, has_base):
    base = ["--base"] if has_base else []
    return run.terminal.type("eval", model, "asked.jsonl", "--tokens=2", *base, "--json")


def _generate(run, model):
    image = [f"--image={_IMAGE}"] if run.story.sees else []
    return run.terminal.type("generate", model, _QUESTION, *image, "--tokens=2")


def _chat(run, model):
    return run.terminal.type("chat", model, "--tokens=2", typed=_QUESTION + "\n")


def _serve(run, model):
    port = reserve_port()
    client = functools.partial(_send_question, port)
    return run.terminal.type("serve", model, f"--port={port}", "--tokens=2", client=client)


def _send_question(port):
    """Ask a server on this machine, and return whether it was ready to answer."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
    body = json.dumps({"messages": [{"role": "user", "content": _QUESTION}]})
    try:
        connection.request(
            "POST", "/v1/chat/completions", body, {"Content-Type": "application/json"}
        )
        response = connection.getresponse()
        text = response.read()
    except ConnectionError:
        return False
    finally:
        connection.close()
    expect(response.status in (200, 503), "serve answers a question", response.status, text)
    return response.status == 200

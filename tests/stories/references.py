"""Compares a run with transformers and PEFT: its prompts, its losses and its weights."""

import json
import math
import re

import peft
import torch
import transformers
from safetensors.torch import load_file
from torch.nn import functional

from tests.models import seeing
from tests.stories.inputs import render_chat
from tests.stories.log import list_rows, list_texts
from tests.stories.verdicts import expect
from thinwire.app.tasks.base import IGNORED
from thinwire.models.images.table import FIRST_ID

#: The notes of runs in which an answer does not follow what the template writes before it.
_OTHER_PROMPTS = re.compile("grouped|split|off in the others|no chat template")
_MOVED_TOOLS = "tools only before the last question"


def check_prompts(inputs, summary, log):
    """Check that each answer follows the messages that the exported template shows for it."""
    story = inputs.story
    if story.sees or story.options.keys() & {"--data.turns", "--data.thinking"}:
        return
    notes = str(summary["data"]["notes"])
    if _OTHER_PROMPTS.search(notes):
        return
    # Where all tokens count, a chat is written once. Mistral Nemo's template then has the tools
    # only before the last question, which the run has to say.
    is_written_once = summary["config"]["data"]["loss"] != "assistant"
    moves_tools = story.model == "mistral_nemo" and is_written_once and _MOVED_TOOLS in notes
    tokenizer = transformers.AutoTokenizer.from_pretrained(inputs.find_result("run"))
    for text in list_texts(log, "train"):
        for position, target in enumerate(text.targets):
            for mark in inputs.find_marks([target]):
                if mark.role == "answer":
                    ids = [*text.ids[: position + 1]]
                    _check_prompt(inputs, tokenizer, mark, ids, moves_tools)


def _precedes_last_question(answer):
    later_messages = answer.record.row.get("messages", [])[len(answer.history) :]
    return any(message["role"] == "user" for message in later_messages)


def _check_prompt(inputs, tokenizer, answer, ids, moves_tools):
    tools = answer.record.row.get("tools")
    if moves_tools and _precedes_last_question(answer):
        tools = None
    prompt = render_chat(tokenizer, answer.history, tools, **inputs.prompt_options)
    is_first = all(message["role"] != "assistant" for message in answer.history)
    if is_first and "--data.system" not in inputs.story.options:
        is_same = ids[: len(prompt)] == prompt
    else:
        earlier = [mark for mark in inputs.find_marks(ids) if mark.history != answer.history]
        is_same = earlier == inputs.find_marks(prompt)
    if not is_same:
        endings = [repr(tokenizer.decode(x)[-300:]) for x in (prompt, ids)]
        expect(False, "an answer follows the template's prompt", answer, *endings)


def load_model(base, folder, base_dtype=torch.float32):
    """Return an exported model, or the base, rounded to a type, with an adapter; all in float32."""
    architecture = json.loads((base / "config.json").read_text())["architectures"][0]
    model_class = getattr(transformers, architecture)
    if not (folder / "adapter_config.json").exists():
        return model_class.from_pretrained(folder, dtype=torch.float32).eval()
    model = model_class.from_pretrained(base, dtype=base_dtype).float()
    return peft.PeftModel.from_pretrained(model, folder).eval()


def check_loss(inputs, model, scores, log, tolerance):
    """Check that ``model`` has the reported validation loss, with each text computed alone."""
    texts = list_texts(log, "val")
    scores = {name.removeprefix("val_"): value for name, value in scores.items()}
    count = sum(target != IGNORED for text in texts for target in text.targets)
    reported = scores["loss"]
    if "logps/chosen" in scores:
        pairs = len({tuple(row.iter_texts()) for row in list_rows(log, "val")})
        reported = -(scores["logps/chosen"] + scores["logps/rejected"]) * pairs / count
    loss = sum(_sum_losses(inputs, model, text) for text in texts) / count
    expect(abs(loss - reported) < tolerance, "transformers has the reported loss", loss, reported)


@torch.no_grad()
def _sum_losses(inputs, model, text):
    arguments = {"input_ids": torch.tensor([text.ids])}
    is_image = arguments["input_ids"] >= FIRST_ID
    if is_image.any():
        arguments["input_ids"][is_image] = model.config.image_token_id
        arguments |= _process_image(inputs, text, is_image)
    logits = model(**arguments, use_cache=False).logits[0]
    return functional.cross_entropy(logits, torch.tensor(text.targets), reduction="sum").item()


def _process_image(inputs, text, is_image):
    """Return the model's arguments for the image of a chat, from the exported processor."""
    image = inputs.folder / inputs.find_marks(text.ids)[0].record.image
    chat = [{"role": "user", "content": [{"type": "image"}]}]
    prompt = inputs.tokenizer.apply_chat_template(chat, tokenize=False)
    processor = seeing.load_processor(inputs.find_result("run"))
    arguments = {}
    for name, value in processor(text=[prompt], images=[[str(image)]], return_tensors="pt").items():
        if "token_type" in name:
            arguments[name] = is_image.long()
        elif name not in ("input_ids", "attention_mask"):
            arguments[name] = value
    return arguments


def measure_distance(inputs, run):
    """Return how far the exported weights of a run are from the first run's, relative to these."""
    folders = [inputs.find_result(name) for name in ("run", run)]
    first, other = (load_file(next(folder.glob("*.safetensors"))) for folder in folders)
    differences = [(x.float() - other[name].float()).norm() for name, x in first.items()]
    return math.hypot(*differences) / math.hypot(*(x.float().norm() for x in first.values()))

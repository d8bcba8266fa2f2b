"""Writes the section of a model card that shows how an export is loaded and asked."""

from __future__ import annotations

import datetime
import re
from pathlib import Path
from typing import NamedTuple

from thinwire.app.config.config import (
    CAUSAL,
    IMAGE_CLASSIFIER,
    KINDS,
    PRETRAINED,
    QUANTIZED,
    SEQ2SEQ,
    Config,
)
from thinwire.app.export import gguf
from thinwire.app.export.gguf import projector
from thinwire.app.export.gguf.server_defaults import can_pin_system_prompt
from thinwire.app.export.pretrained import needs_projector
from thinwire.app.runs.chat_setup import ChatSetup
from thinwire.app.tasks.pretrained.chats.chat_setup import load_chat_setup
from thinwire.app.tasks.pretrained.chats.rendering import evaluate_clock_calls
from thinwire.app.tasks.pretrained.meta_model import choose_auto_class, load_hf_config
from thinwire.app.tasks.pretrained.tokens import Tokenizer
from thinwire.models.files import SHRUNK
from thinwire.utils.console.words import shell_line

#: The tasks of transformers' pipelines, which are also the tags of the hub.
PIPELINE_TAGS = {
    "causal-lm": "text-generation",
    "classifier": "text-classification",
    "token-classifier": "token-classification",
    "image-classifier": "image-classification",
}
#: The chats of these programs use any template that a GGUF file has.
RAW_PROMPT_ADVICE = (
    "send prompts to llama-server's /completion, or to Ollama's /api/generate with the option raw"
)
#: The same steps as in ``decode_image``, for a user who has only transformers.
_OPEN_IMAGE = """\
image = ImageOps.exif_transpose(Image.open("image.png"))
if image.mode.startswith("I"):  # As in training, 16 bits are stretched to 8.
    image = image.convert("I")
    scale = 255 / (2 ** max(8, image.getextrema()[1].bit_length()) - 1)
    image = image.point(lambda value: value * scale)
rgba = image.convert("RGBA")  # As in training, transparency becomes white.
image = Image.new("RGB", rgba.size, "white")
image.paste(rgba, mask=rgba)
"""
_MERGED = "merged"  # the folder to which the card of a quantized run's adapter leads
_IMPORT_PILLOW = "from PIL import Image, ImageOps"


class Usage(NamedTuple):
    """The section of a model card, which may be empty, and how it asks the model.

    ``adds_system`` is whether the export gives its system prompt to the chats that have none.
    """

    markdown: str
    setup: ChatSetup
    adds_system: bool = False


def describe_usage(config: Config, folder: Path, form: str, export: Path) -> Usage:
    """Return how the folder ``export``, which holds the run in ``folder`` as ``form``, is used."""
    if KINDS[config.model.kind] not in PRETRAINED:
        return Usage("", ChatSetup())
    setup = ChatSetup()
    adds_system = False
    if KINDS[config.model.kind] == CAUSAL:
        tokenizer = Tokenizer.of_run(config, folder)
        setup = load_chat_setup(config, folder, tokenizer)
        adds_system = form == gguf.MERGED and can_pin_system_prompt(tokenizer.hf, setup.system)
    paragraphs = []
    needs_merge = form in ("adapter", gguf.ADAPTER) and config.model.dtype in QUANTIZED
    if needs_merge:
        merged_form = "hf" if form == "adapter" else gguf.MERGED
        paragraphs.append(
            f"Use a merged export, since {describe_quantized_base(config)}. This writes "
            "the validated model:"
        )
        paragraphs.append(_fence(f"thinwire export RUN --to {merged_form} --out {_MERGED}", "sh"))
        if form == "adapter":
            code = "\n".join(_write_code(config, folder, "hf", setup, f'folder = "{_MERGED}"'))
            paragraphs.append(_fence(code, "python"))
    elif form in gguf.FORMS:
        commands = [format_server_command(form, export, Path())]
        if form == gguf.MERGED:
            commands.append(f"ollama create tuned -f {gguf.MODELFILE}")
        paragraphs.append(_fence("\n".join(commands), "sh"))
        if setup.ignores_template:
            paragraphs.append(f"Training has not used the chat template, so {RAW_PROMPT_ADVICE}.")
        if needs_projector(config):
            paragraphs.append(f"That is for text only: {projector.describe_projector(export)}")
            paragraphs.append(_fence(format_image_command(form, export, Path()), "sh"))
        if setup.max_pixels:
            paragraphs.append("Convert images that are transparent or have 16 bits first:")
            code = f'{_IMPORT_PILLOW}\n\n{_OPEN_IMAGE}image.save("converted.png")'
            paragraphs.append(_fence(code, "python"))
    elif form in ("hf", "adapter") and not (export / SHRUNK).exists():
        code = "\n".join(_write_code(config, folder, form, setup, format_folder_line(config.push)))
        paragraphs.append(_fence(code, "python"))
        if setup.max_pixels:
            paragraphs.append("Most processors need torchvision: `pip install pillow torchvision`.")
    if setup.system and setup.chats is not False:
        paragraphs.append("The model was trained with this system prompt, so begin chats with it:")
        paragraphs.append(_fence(setup.system, "text"))
    return Usage("\n\n".join(["## Usage", *paragraphs]) if paragraphs else "", setup, adds_system)


def describe_quantized_base(config: Config) -> str:
    """Return why the adapter of a quantized run is not enough for another program."""
    return (
        f"this adapter was trained on the base quantized to {config.model.dtype}, and is another "
        "model on any other weights"
    )


def format_folder_line(repository: str | None) -> str:
    """Return the line of a card's code that names the export, which is pushed to ``repository``."""
    return f'folder = "{repository or "."}"  # the folder of this file, or its id on the hub'


def format_image_command(form: str, export: Path, shown: Path) -> str:
    """Return the line of ``format_server_command`` with the projector, which images need."""
    option = shell_line("--mmproj", str(shown / projector.FILE))
    return f"{format_server_command(form, export, shown)} {option}"


def format_server_command(form: str, export: Path, shown: Path) -> str:
    """Return the line that serves the GGUF file in ``export``, a folder that is named ``shown``."""
    name = next(file.name for file in export.glob("*.gguf") if file.name != projector.FILE)
    path = str(shown / name)
    if form == gguf.MERGED:
        return shell_line("llama-server", "-m", path)
    words = ["llama-server", "-m", gguf.BASE, "--lora", path]
    if (export / "chat_template.jinja").exists():
        words += ["--chat-template-file", str(shown / "chat_template.jinja")]
    return shell_line(*words)


def _write_code(config: Config, folder: Path, form: str, setup: ChatSetup, place: str) -> list[str]:
    """Return the lines of a program that loads an export, and prints what it makes of an input.

    ``place`` is the line that defines ``folder``.
    """
    kind = KINDS[config.model.kind]
    if kind not in (CAUSAL, SEQ2SEQ):
        sample = "image.png" if kind == IMAGE_CLASSIFIER else "Hello!"
        return [
            *("import transformers", "", place),
            f'classify = transformers.pipeline("{PIPELINE_TAGS[config.model.kind]}", folder)',
            f'print(classify("{sample}"))',
        ]
    # On another class, the layers of an adapter have other names, and PEFT leaves them out.
    hf_config = load_hf_config(config)
    load = f"transformers.{choose_auto_class(config, hf_config).__name__}.from_pretrained"
    has_images = setup.max_pixels is not None
    lines = ["import transformers", "", place]
    if has_images:
        lines.insert(1, _IMPORT_PILLOW)
    if form == "adapter":
        lines = [
            "import peft",
            *lines,
            "adapter = peft.PeftConfig.from_pretrained(folder)",
            "base = adapter.base_model_name_or_path  # or the folder of your copy of the base",
            f"model = {load}(base, revision=adapter.revision)",
            "model = peft.PeftModel.from_pretrained(model, folder)",
        ]
    else:
        lines.append(f"model = {load}(folder)")
    if has_images:
        lines += _write_image_inputs(setup)
    else:
        lines += _write_text_inputs(config, folder, setup)
    decoder = "processor" if has_images else "tokenizer"
    # The base of an adapter may not stop at the token with which the trained answers end.
    stops = f", eos_token_id={list(setup.stop_tokens)}" if setup.stop_tokens else ""
    answer = '0, inputs["input_ids"].shape[1] :' if kind == CAUSAL else "0"
    return [
        *lines,
        f"output = model.generate(**inputs, max_new_tokens=128{stops})",
        f"print({decoder}.decode(output[{answer}], skip_special_tokens=True))",
    ]


def _write_text_inputs(config: Config, folder: Path, setup: ChatSetup) -> list[str]:
    """Return the lines that define ``tokenizer``, and ``inputs`` for a text or a chat."""
    lines = ["tokenizer = transformers.AutoTokenizer.from_pretrained(folder)", ""]
    if not (setup.template and setup.chats):
        prompt = _write_plain_prompt(config, folder, setup)
        return [*lines, f'inputs = tokenizer({prompt}, return_tensors="pt")']
    if setup.date and isinstance(setup.template, str):
        calls = evaluate_clock_calls(setup.template, datetime.date.fromisoformat(setup.date))
        lines.append("# The template writes the day of the training, instead of today.")
        for call, literal in calls.items():
            replaced = f"tokenizer.chat_template.replace({call!r}, {literal!r})"
            lines.append(f"tokenizer.chat_template = {replaced}")
    lines.append("messages = [")
    if setup.system:
        lines.append(f'    {{"role": "system", "content": {setup.system!r}}},')
    return [
        *lines,
        '    {"role": "user", "content": "Hello!"},',
        "]",
        "inputs = tokenizer.apply_chat_template(",
        '    messages, add_generation_prompt=True, return_dict=True, return_tensors="pt"',
        ")",
    ]


def _write_plain_prompt(config: Config, folder: Path, setup: ChatSetup) -> str:
    """Return the expression for a prompt without the template, as training has written those."""
    terms = []
    if KINDS[config.model.kind] == CAUSAL:
        tokenizer = Tokenizer.of_run(config, folder)
        # Training begins a plain text with BOS also if only the template writes that token.
        if tokenizer.bos_id is not None and not tokenizer.adds_bos:
            terms.append("tokenizer.bos_token")
    opening, question, end = setup.frame_question("Hello!").rpartition("Hello!")
    if opening:
        terms.append(repr(opening))
    terms.append(f'"{question}"')
    if end:
        terms.append(repr(end))
    return " + ".join(terms)


def _write_image_inputs(setup: ChatSetup) -> list[str]:
    """Return the lines that define ``processor``, and ``inputs`` for a question on an image."""
    lines = [
        "processor = transformers.AutoProcessor.from_pretrained(folder)",
        "",
        _OPEN_IMAGE,
        'question = [{"type": "image", "image": image}, {"type": "text", "text": "What is this?"}]',
        "messages = [",
    ]
    if setup.system:
        part = f'{{"type": "text", "text": {setup.system!r}}}'
        lines.append(f'    {{"role": "system", "content": [{part}]}},')
    return [
        *lines,
        '    {"role": "user", "content": question},',
        "]",
        "inputs = processor.apply_chat_template(",
        "    messages, add_generation_prompt=True, tokenize=True,",
        '    return_dict=True, return_tensors="pt",',
        ")",
    ]


def _fence(text: str, language: str) -> str:
    """Return a code block of Markdown, whose fence is longer than any inside it."""
    lines = "\n".join(text.splitlines())  # In Markdown, a carriage return ends a line too.
    fence = "`" * max([2, *map(len, re.findall(r"^\s*(`+)", lines, re.MULTILINE))]) + "`"
    return f"{fence}{language}\n{text}\n{fence}"

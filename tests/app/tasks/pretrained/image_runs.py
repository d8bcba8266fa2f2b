"""Runs on chats with images in this process, and the same computations by transformers and PEFT."""

import contextlib
import json
from pathlib import Path
from unittest import mock

import peft
import torch
import transformers

from tests.app.train.bare_trainer import BareTrainer
from tests.app.train_line import parse_train_args
from tests.models import seeing
from thinwire.app.planning.resolve.choosing import choose_defaults
from thinwire.app.planning.resolve.images import suit_images
from thinwire.app.planning.resolve.resolve import resolve
from thinwire.app.tasks.registry import task_of
from thinwire.app.train.answering import Answerer
from thinwire.app.train.build import build_run
from thinwire.app.train.place import RankPlace
from thinwire.models.generate import pieces
from thinwire.models.generate.batches import iter_answers
from thinwire.pipeline.single_process import process_group

#: The images 0 and 2 have equal placeholders.
SIZES = [(24, 16), (16, 32), (24, 16)]
SYSTEM = {"role": "system", "content": [{"type": "text", "text": "Look closely. " * 8 + "Go."}]}


def ask(*parts):
    """Return a message of the user, in which a number stands for an image."""
    content = [
        {"type": "text", "text": x} if isinstance(x, str) else {"type": "image", "path": f"{x}.png"}
        for x in parts
    ]
    return {"role": "user", "content": content}


def answer(text, **more):
    return {"role": "assistant", "content": [{"type": "text", "text": text}], **more}


MIXED = [
    [SYSTEM, ask(0, "What is it?"), answer("A cat.")],
    [SYSTEM, ask("No image here"), answer("None at all.")],
    [SYSTEM, ask("From ", 1, " to ", 2, "?"), answer("It grew.")],
    [SYSTEM, ask("What is it?", 2), answer("A dog.")],
]
ALIKE = [[SYSTEM, ask(k, "What is it?"), answer(f"Number {k}.")] for k in (0, 2)]
SAME = [[SYSTEM, ask(1, "Who?"), answer("Ann.")], [SYSTEM, ask(1, "Or", 0, "?"), answer("Bo.")]]


def prepare(folder, family, chats, *options):
    """Write a model, images and chats, and return the settings of a run on them."""
    if not (folder / "model").exists():
        seeing.save_model(family, folder / "model")
        for number, size in enumerate(SIZES):
            seeing.draw_image(number, *size).save(folder / f"{number}.png")
    lines = [json.dumps({"messages": chat}) + "\n" for chat in chats]
    (folder / "chats.jsonl").write_text("".join(lines))
    words = [f"--model.path={folder / 'model'}", f"--data.path={folder / 'chats.jsonl'}"]
    words += ["--data.loss=assistant", "--data.pack=false", "--data.validation=0"]
    words += ["--lora.rank=2", "--lora.alpha=2", "--lora.targets=all-linear", "--train.clip=0"]
    words += ["--link.transport=memory", "--link.rate=none", "--forward=raw", "--backward=raw"]
    words += ["--model.context=512", "--pipeline.stages=3", "--train.batch=4"]
    return resolve(parse_train_args([*words, *options])[0])


def load_data(config):
    return task_of(config).load_data(config)


@contextlib.contextmanager
def open_run(folder, config, device="cpu"):
    """Yield a run with random adapters, and PEFT's model with the same ones."""
    data = load_data(config)
    config = choose_defaults(suit_images(config, data), data)
    place = RankPlace(0, 1, torch.empty(0, device=device).device)
    with process_group(), contextlib.closing(build_run(config, data, place, folder)) as run:
        model = transformers.AutoModelForImageTextToText.from_pretrained(folder / "model")
        targets = {name.partition(".lora_")[0] for name in run.named_tensors()}
        peft.get_peft_model(model, peft.LoraConfig(r=2, lora_alpha=2, target_modules=[*targets]))
        draw = torch.Generator().manual_seed(0)
        for name in run.named_tensors():
            model.get_parameter(name).data.normal_(std=0.1, generator=draw)
        for stage in run.stages:
            for name, x in run.model.named_tensors([stage]).items():
                x.data.copy_(model.get_parameter(name).data)
        yield run, model


def process(folder, messages, tail="", thinks=False):
    """Return the processor's inputs for the prompt after ``messages``, with a ``tail``."""
    processor = seeing.load_processor(folder / "model")
    if messages[0] == SYSTEM and "Gemma4" in type(processor).__name__:
        # Its template writes a space behind a part, and chat programs send a plain text.
        messages = [SYSTEM | {"content": SYSTEM["content"][0]["text"]}, *messages[1:]]
    text = processor.tokenizer.apply_chat_template(
        messages, add_generation_prompt=True, enable_thinking=thinks, tokenize=False
    )
    images = [str(folder / x["path"]) for m in messages for x in m["content"] if "path" in x]
    options = {"add_special_tokens": False, "return_tensors": "pt"}
    return processor(text=[text + tail], images=[images] if images else None, **options)


def compute_loss(folder, model, chats):
    """Return the mean loss of the answers, each computed alone behind its own prompt."""
    processor = seeing.load_processor(folder / "model")
    losses = []
    for chat in chats:
        for at, message in enumerate(chat):
            if message["role"] != "assistant":
                continue
            thinks = "reasoning_content" in message
            first = message["reasoning_content"] if thinks else message["content"][0]["text"]
            whole = processor.tokenizer.apply_chat_template(
                chat[: at + 1], enable_thinking=thinks, tokenize=False
            )
            before, _, rest = whole.rpartition(first)
            tail = (" " if before.endswith(" ") else "") + first + rest
            start = process(folder, chat[:at], thinks=thinks)["input_ids"].shape[1]
            inputs = process(folder, chat[:at], tail, thinks)
            logits = model(**inputs, use_cache=False).logits[0, start - 1 : -1]
            target = inputs["input_ids"][0, start:]
            losses.append(torch.nn.functional.cross_entropy(logits, target, reduction="none"))
    return torch.cat(losses).mean()


def measure_gradient_error(folder, run, model, chats):
    """Return the relative distance of a step's gradient from that of transformers."""
    batch = next(run.iter_batches())
    BareTrainer(run).forward_backward(1, batch, batch.num_targets, None, False)
    tensors = run.named_tensors()
    expected = torch.autograd.grad(
        compute_loss(folder, model, chats), [*map(model.get_parameter, tensors)]
    )
    expected = torch.cat([x.flatten() for x in expected])
    found = torch.cat([x.grad.cpu().flatten() for x in tensors.values()])
    return float((found - expected).norm() / expected.norm())


def check_answers(folder, run, model, chats):
    """Check that the stages continue the prompts of the examples as ``generate`` does."""
    asked = [process(folder, chat[:2]) for chat in chats]
    model.eval().generation_config.eos_token_id = None
    expected = [model.generate(**x, max_new_tokens=6, do_sample=False)[0, -6:] for x in asked]
    with Answerer(run, Path("unused")).open_generator() as generator:
        prompts = [example.ids for example in run.data.examples]
        found = [generator.answers(torch.tensor([ids]), 6, ())[0] for ids in prompts]
        # In pieces that cut the images, and in batches, the answers are the same.
        with mock.patch.object(pieces, "PIECE_TOKENS", 7):
            lengths = [100] * len(prompts)
            answers = iter_answers(generator, prompts, lengths, lambda _, tokens: len(tokens) == 6)
            assert dict(answers) == dict(enumerate(found))
    # Long prompts come last among the examples.
    assert sorted(found) == sorted(x.tolist() for x in expected), (found, expected)

"""Two machines train on chats with images, which only the first of them has.

All chats ask the same question, so only the colour of the image tells the answer.
"""

import base64
import io
import json
import os
import signal
from pathlib import Path

import peft
import pytest
import torch
import transformers
from PIL import Image

from tests import forks
from tests.chaos import Cluster
from tests.models import seeing
from thinwire.app.runs.kept_samples import SAMPLES
from thinwire.app.tasks.pretrained import sample_file
from thinwire.utils import array_file

pytestmark = pytest.mark.long

COLOURS = ("red", "green", "blue")
QUESTION = "Colour?"
#: The seeds of the images.
TRAINING = range(24)
HELD_OUT = range(100, 106)
NEW = range(200, 206)
FINETUNE = ["finetune", "base", "data/chats.jsonl", "--data.validation=data/held.jsonl"]
FINETUNE += ["--nodes=2", "--out=run", "--train.batch=6", "--train.lr=0.01"]


def colour_of(seed):
    return COLOURS[seed % len(COLOURS)]


def draw(seed):
    """Return a noisy image of the seed's colour, in one of two sizes."""
    noise = seeing.draw_image(seed, 16 + 8 * (seed % 2), 16)
    return Image.blend(Image.new("RGB", noise.size, colour_of(seed)), noise, 0.2)


def encode_png(seed):
    content = io.BytesIO()
    draw(seed).save(content, "PNG")
    return content.getvalue()


def ask_about(image):
    parts = [{"type": "image", "image": image}, {"type": "text", "text": QUESTION}]
    return {"role": "user", "content": parts}


def write_chats(path, seeds, is_embedded):
    """Write chats whose images are base64, or else files beside them."""
    path.parent.mkdir(exist_ok=True)
    with path.open("w") as file:
        for seed in seeds:
            if is_embedded:
                image = f"data:image/png;base64,{base64.b64encode(encode_png(seed)).decode()}"
            else:
                image = f"{seed}.png"
                path.with_name(image).write_bytes(encode_png(seed))
            messages = [ask_about(image), {"role": "assistant", "content": colour_of(seed)}]
            print(json.dumps({"messages": messages}), file=file)


def prepare(cluster, is_embedded=False):
    """Give the starting machine a model and chats, and return its folder."""
    home = cluster.folder / "first"
    seeing.save_model("qwen3_vl", home / "base")
    write_chats(home / "data" / "chats.jsonl", TRAINING, is_embedded)
    write_chats(home / "data" / "held.jsonl", HELD_OUT, is_embedded)
    return home


def typed(cluster, *words):
    """Type ``words`` on one machine and ``join`` on another."""
    first = cluster.typed("first", *words, "--address=127.0.0.1")
    return first, cluster.typed("second", "join", f"127.0.0.1:{cluster.port}")


def document_of(cluster, *words):
    first, second = typed(cluster, *words, "--nodes=2", "--json")
    cluster.completes(first, second)
    return json.loads(first.out.read_text())


def refusal_of(cluster, *words):
    """Return the only line of a command that is refused while no other machine has joined."""
    first = cluster.typed("first", *words, "--address=127.0.0.1")
    assert first.wait(60) == 2, cluster.shown()
    (line,) = first.err.read_text().splitlines()
    return line


def cache_of(home):
    return Path(forks.with_own_cache(home)["THINWIRE_CACHE"])


def read_summary(run):
    return json.loads((run / "summary.json").read_text())


def process(processor, seed, answer=""):
    prompt = processor.apply_chat_template([ask_about(None)], add_generation_prompt=True)
    return processor(text=prompt + answer, images=[draw(seed)], return_tensors="pt")


@torch.no_grad()
def validation_loss(model, processor):
    """Return the mean loss over the tokens of the answers, with each chat computed alone."""
    losses = []
    for seed in HELD_OUT:
        answer = f"{colour_of(seed)}<|im_end|>\n"  # The template ends a turn so.
        learned = torch.tensor(processor.tokenizer.encode(answer))
        logits = model(**process(processor, seed, answer)).logits[0, -len(learned) - 1 : -1]
        losses.append(torch.nn.functional.cross_entropy(logits, learned, reduction="none"))
    return torch.cat(losses).mean().item()


def answer_about(model, processor, seed):
    inputs = process(processor, seed)
    (tokens,) = model.generate(**inputs, max_new_tokens=8, do_sample=False)
    return processor.decode(tokens[inputs["input_ids"].shape[1] :], skip_special_tokens=True)


def assert_has_only_tokens(home):
    """Check the files of a machine that is training. It deletes its data when the run ends."""
    (tokens,) = home.rglob(SAMPLES)
    _, arrays = array_file.map_file(tokens, sample_file.VERSION)
    assert not any(array.dtype.kind == "f" for array in arrays.values())
    assert not (cache_of(home) / "images").exists()
    signature = encode_png(0)[:6]
    for path in filter(Path.is_file, [*home.rglob("*"), *cache_of(home).rglob("*")]):
        content = path.read_bytes()
        assert signature not in content, path
        assert base64.b64encode(signature) not in content, path


def test_two_machines_teach_what_only_the_images_show(tmp_path):
    with Cluster(tmp_path) as cluster:
        home = prepare(cluster, is_embedded=True)
        first, second = typed(cluster, *FINETUNE, "--arrange=all", "--steps=48")
        cluster.until(lambda: cluster.losses() or first.poll(), 150)
        assert first.poll() is None, cluster.shown()
        os.killpg(second.pid, signal.SIGSTOP)
        try:
            assert_has_only_tokens(tmp_path / "second")
        finally:
            os.killpg(second.pid, signal.SIGCONT)
        cluster.completes(first, second)
        scored = document_of(cluster, "eval", "run", "--generate")
        draw(NEW[0]).save(home / "new.png")
        generated = document_of(cluster, "generate", "run", QUESTION, "--image=new.png")
    forks.done("export", "run", "--out=merged", cwd=home)

    load_model = transformers.AutoModelForImageTextToText.from_pretrained
    processor = seeing.load_processor(home / "base")
    tuned = peft.PeftModel.from_pretrained(load_model(home / "base"), cluster.run / "adapter")
    loss = validation_loss(tuned, processor)
    merged = validation_loss(load_model(home / "merged"), seeing.load_processor(home / "merged"))
    assert [answer_about(tuned, processor, seed) for seed in NEW] == [*map(colour_of, NEW)]
    assert read_summary(cluster.run)["val_loss"] == pytest.approx(loss, abs=1e-4)
    assert scored["scores"][0]["loss"] == pytest.approx(loss, abs=1e-4)
    assert merged == pytest.approx(loss, abs=1e-4)
    answers = [row["answer"] for row in scored["generated"]["answers"]]
    assert answers == [answer_about(tuned, processor, seed) for seed in HELD_OUT]
    assert generated["text"] == answer_about(tuned, processor, NEW[0])


def stamp_encodings(home):
    files = cache_of(home).glob("images/rows-*/*")
    return {path: (path.stat().st_ino, path.stat().st_mtime_ns) for path in files}


def test_a_killed_run_resumes_to_the_bit_and_encodes_no_image_again(tmp_path):
    # A measured arrangement could differ between the two runs.
    words = [
        *FINETUNE,
        "--arrange=none",
        "--train.epochs=3",
        "--train.batch=3",
        "--checkpoint.every=5",
    ]
    resume = ["finetune", "--resume=run"]
    images = len(TRAINING) + len(HELD_OUT)
    with Cluster(tmp_path / "whole") as whole:
        prepare(whole)
        whole.completes(*typed(whole, *words))
    assert read_summary(whole.run)["images"]["encoded"] == images

    with Cluster(tmp_path / "killed") as killed:
        home = prepare(killed)
        machines = typed(killed, *words)
        killed.until(killed.losses)
        encodings = stamp_encodings(home)
        killed.until(lambda: len(killed.losses()) >= 13)  # The second epoch has a checkpoint.
        for machine in machines:
            os.killpg(machine.pid, signal.SIGKILL)
            machine.wait(30)
        assert len(killed.losses()) < len(whole.losses())

        for seed in (NEW[0], TRAINING[0]):
            (home / "data" / "7.png").write_bytes(encode_png(seed))
            assert "7.png" in refusal_of(killed, *resume)
        (home / "data" / "7.png").write_bytes(encode_png(7))

        write_chats(home / "data" / "chats.jsonl", NEW, is_embedded=False)
        first, second = typed(killed, *resume)
        killed.completes(first, second)
        assert "goes on after step" in first.out.read_text()

    assert killed.losses() == whole.losses()
    adapter = "adapter/adapter_model.safetensors"
    assert (killed.run / adapter).read_bytes() == (whole.run / adapter).read_bytes()
    assert len(encodings) == images
    assert stamp_encodings(home) == encodings
    assert read_summary(killed.run)["images"]["encoded"] == 0


@pytest.mark.parametrize("option", ["--parallel.data=2", "--parallel.sync-every=4"])
def test_replicas_on_other_machines_are_refused_before_any_has_joined(tmp_path, option):
    with Cluster(tmp_path) as cluster:
        prepare(cluster)
        assert "images stay on the first machine" in refusal_of(cluster, *FINETUNE, option)

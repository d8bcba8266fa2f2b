"""``thinwire eval`` scores other files whole, and the base beside the tuned model."""

import json
import random
import re
import shutil

import peft
import pytest
import torch
import transformers
from PIL import Image

from tests.app.one_process import evaluate, summary_of
from tests.forks import done
from tests.models import saved
from thinwire.app.config.config import ConfigError
from thinwire.app.evaluate import evaluate as job


def write_chats(path, count, length):
    """Write chats whose answers have up to ``length`` words, and return them."""
    draw = random.Random(count)
    words = saved.tokenizer().convert_ids_to_tokens(range(8, 20))
    chats = [
        [
            {"role": "user", "content": " ".join(draw.choices(words, k=4))},
            {"role": "assistant", "content": " ".join(draw.choices(words, k=1 + k % length))},
        ]
        for k in range(count)
    ]
    path.write_text("".join(json.dumps({"messages": chat}) + "\n" for chat in chats))
    return chats


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """A folder with a tied model, and the chats to train it on."""
    folder = tmp_path_factory.mktemp("compares")
    tokenizer = saved.tokenizer()
    tokenizer.chat_template = saved.TEMPLATE
    tokenizer.save_pretrained(folder / "model")
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 2}
    sizes |= {"num_attention_heads": 2, "vocab_size": len(tokenizer), "initializer_range": 0.2}
    torch.manual_seed(0)
    config = transformers.LlamaConfig(**sizes, tie_word_embeddings=True)
    transformers.LlamaForCausalLM(config).save_pretrained(folder / "model")
    write_chats(folder / "chats.jsonl", 40, 3)
    return folder


def finetune(folder, name, *options):
    words = "--steps", "3", "--train.lr", "0.01", "--train.examples", "0", "--data.loss", "all"
    done("finetune", "model", "chats.jsonl", *words, "--out", name, *options, cwd=folder)
    return folder / name


@pytest.fixture(scope="module")
def run(folder):
    return finetune(folder, "run", "--lora.tokens", "8,9", "--train.samples", "20")


@torch.no_grad()
def loss_of(model, folder, chats, answers_only=True):
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder / "model")
    total = 0.0
    count = 0
    for chat in chats:
        ids = tokenizer.apply_chat_template(chat, return_tensors="pt")["input_ids"]
        start = 1
        if answers_only:
            prompt = tokenizer.apply_chat_template(chat[:1], add_generation_prompt=True)
            start = len(prompt["input_ids"])
        labels = ids.masked_fill(torch.arange(ids.shape[1]) < start, -100)
        total += float(model(input_ids=ids, labels=labels).loss) * (ids.shape[1] - start)
        count += ids.shape[1] - start
    return total / count


def load(path):
    return transformers.AutoModelForCausalLM.from_pretrained(path).eval()


@pytest.mark.long_except("37")
@pytest.mark.parametrize("count", [1, 37])
def test_the_losses_of_a_whole_file_are_those_of_transformers_and_peft(
    folder, run, count, monkeypatch
):
    chats = write_chats(folder / "other.jsonl", count, 37)  # longer than the run's context
    builds = []
    build_run = job.build_run
    monkeypatch.setattr(job, "build_run", lambda *a, **k: builds.append(1) or build_run(*a, **k))
    document, shown = evaluate(run, str(folder / "other.jsonl"), "--base")
    base = loss_of(load(folder / "model"), folder, chats)
    adapted = peft.PeftModel.from_pretrained(load(folder / "model"), run / "adapter")
    tuned = loss_of(adapted, folder, chats)
    assert abs(tuned - base) > 0.01
    losses = [score["loss"] for score in document["scores"]]
    assert losses == pytest.approx([tuned, base], abs=1e-4)
    assert (document["samples"], len(builds)) == (count, 1)
    assert f"{count} sample" in shown
    assert "codec" not in shown


@pytest.mark.long
def test_several_files_are_scored_together(folder, run):
    paths = [folder / "two.jsonl", folder / "three.jsonl"]
    chats = write_chats(paths[0], 2, 3) + write_chats(paths[1], 3, 3)
    document, shown = evaluate(run, "--base", *map(str, paths), "--data.loss", "all")
    base = loss_of(load(folder / "model"), folder, chats, answers_only=False)
    assert "the loss counts all tokens" in shown
    assert document["scores"][-1]["loss"] == pytest.approx(base, abs=1e-4)


@pytest.mark.long_except("test-*")
@pytest.mark.parametrize(
    ("name", "says"),
    [("test", "5 samples of .*not on its test split"), ("validation", "validation split.*has 1 ")],
)
def test_a_split_that_is_not_scored_is_named(run, tmp_path, name, says):
    write_chats(tmp_path / "train.jsonl", 5, 3)
    write_chats(tmp_path / f"{name}.jsonl", 1, 3)
    assert re.search(says, " ".join(evaluate(run, str(tmp_path))[1].split()))


@pytest.mark.long
def test_the_runs_own_file_is_known_under_another_name_and_after_a_move(folder, run):
    renamed = shutil.copy(folder / "chats.jsonl", folder / "renamed.jsonl")
    copied, _ = evaluate(run, str(renamed))
    (folder / "chats.jsonl").unlink()
    moved, shown = evaluate(run, str(renamed))
    shutil.copy(renamed, folder / "chats.jsonl")
    assert copied == moved
    assert moved["scores"][0]["loss"] == pytest.approx(summary_of(run)["val_loss"], abs=1e-5)
    assert "held-out samples" in shown


@pytest.mark.long
def test_images_of_other_classes_are_refused(tmp_path):
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
    config = transformers.ViTConfig(**sizes, num_hidden_layers=1, image_size=16, patch_size=8)
    transformers.ViTForImageClassification(config).save_pretrained(tmp_path / "vit")
    for name, count in ("own/cat", 8), ("own/dog", 8), ("other/dog", 1), ("other/fox", 2):
        (tmp_path / name).mkdir(parents=True)
        for number in range(count):
            image = Image.frombytes("RGB", (16, 16), random.randbytes(768))
            image.save(tmp_path / name / f"{number}.png")
    done("finetune", "vit", "own", "--steps=1", "--nproc=1", "--out=run", cwd=tmp_path)
    refusal = done("eval", "run", "other", cwd=tmp_path, code=2).stderr
    assert "dog and fox, but the run has cat and dog" in " ".join(refusal.split())


@pytest.mark.long
def test_the_base_of_full_fine_tuning_in_two_processes(folder):
    options = "--lora.rank", "none", "--parallel.pipeline", "2", "--model.path", "copy"
    shutil.copytree(folder / "model", folder / "copy")
    words = "--steps", "3", "--train.lr", "0.01", "--train.examples", "0", "--data.loss", "all"
    done("finetune", "--data.path", "chats.jsonl", *words, *options, "--out", "full", cwd=folder)
    chats = write_chats(folder / "few.jsonl", 5, 5)
    words = "eval", "full", "--base", "few.jsonl", "--generate", "--nproc", "2", "--json"
    shown = done(*words, cwd=folder)
    document = json.loads(shown.stdout)
    tuned, _, base = (score["loss"] for score in document["scores"])
    assert base == pytest.approx(loss_of(load(folder / "model"), folder, chats), abs=1e-4)
    assert tuned == pytest.approx(loss_of(load(folder / "full/export"), folder, chats), abs=1e-4)
    assert document["generated_base"]["prompts"] == document["generated"]["prompts"] == 5
    assert "as-trained" not in shown.stderr
    shutil.rmtree(folder / "copy")
    with pytest.raises(ConfigError, match="is gone"):
        evaluate(folder / "full", "--base")


@pytest.mark.long
def test_a_continued_adapter_is_no_part_of_the_base_and_only_the_rounding_is_noted(folder, run):
    further = finetune(folder, "further", "--lora.adapter", str(run / "adapter"))
    chats = write_chats(folder / "six.jsonl", 6, 5)
    document, _ = evaluate(further, str(folder / "six.jsonl"), "--base")
    base = loss_of(load(folder / "model"), folder, chats)
    assert document["scores"][-1]["loss"] == pytest.approx(base, abs=1e-4)
    assert "validated" not in done("export", "further", cwd=folder).stderr
    finetune(folder, "nf4", "--model.dtype", "nf4")
    note = done("export", "nf4", "--dtype", "bf16", cwd=folder).stderr
    assert "nf4" not in note
    assert "rounded to bf16 (stochastically where" in note

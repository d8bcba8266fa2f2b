"""The code of a model card runs the trained model, and an export says how it is to be asked."""

import re
import shlex
from pathlib import Path

import pytest
import torch
import transformers
from huggingface_hub import ModelCard
from markdown_it import MarkdownIt

from tests.app.export.exported_runs import export, train_on_chats
from tests.app.export.gguf_runs import Run, save_base
from tests.models import todays
from thinwire.app.cli import main
from thinwire.app.config import by_name
from thinwire.app.export import model_usage, publish
from thinwire.app.export.model_usage import describe_usage
from thinwire.app.runs.run_exports import read_card_metadata

pytestmark = pytest.mark.long
SYSTEM = 'Say """no""" in {json}, C:\\new\n```\nthinwire_step: 99\n```'


def execute(card, folder, monkeypatch):
    """Run the code of a card in its folder, and return its variables."""
    monkeypatch.chdir(folder)
    code = re.search(r"^```python\n(.*?)^```$", card, re.DOTALL | re.MULTILINE)[1]
    variables = {}
    exec(code.replace("max_new_tokens=128", "max_new_tokens=2"), variables)
    return variables


def test_the_code_of_both_forms_asks_the_trained_model_as_in_training(
    tmp_path, monkeypatch, capsys
):
    todays.save("qwen3.5", tmp_path / "base")
    run = train_on_chats(tmp_path, "--train.lr=0.05", "--train.warmup=0", system=SYSTEM)
    logits = []
    for form in ("hf", "adapter"):
        out = export(run, form)
        assert "system prompt of its training: Say" in capsys.readouterr().out
        card = (out / "README.md").read_text()
        assert str(tmp_path) not in card
        assert read_card_metadata(out)["step"] == 1
        found = execute(card, out, monkeypatch)
        assert SYSTEM in found["tokenizer"].decode(found["inputs"]["input_ids"][0])
        logits.append(found["model"](**found["inputs"]).logits)
    base = transformers.AutoModelForImageTextToText.from_pretrained(tmp_path / "base")
    torch.testing.assert_close(*logits, atol=1e-4, rtol=0)
    assert (logits[0] - base(**found["inputs"]).logits).abs().max() > 0.01


@pytest.mark.parametrize("form", ["hf", "adapter"])
@pytest.mark.parametrize("kind", ["causal-lm", "classifier"])
def test_the_code_for_plain_texts_runs(kind, form, tmp_path, monkeypatch):
    save_base(tmp_path, pad_token_id=0)
    run = Run(tmp_path, f"--model.kind={kind}", "--lora.rank=2")
    out = run.export(form)
    execute(describe_usage(run.config, run.folder, form, out).markdown, out, monkeypatch)


@pytest.mark.parametrize(
    "text", ["<img src=a>", "![a](b) *c* _d_ &amp;", "a\r```\r<b>\r```", "`` <b> `", "a\n# b\n---"]
)
def test_a_card_shows_the_texts_of_users_as_text(text, tmp_path):
    def list_markup(text):
        settings = {"model.kind": "causal-lm", "model.path": f"/{text}", "train.dpo": True}
        settings |= {"lora.rank": 2, "lora.alpha": 2.0, "lora.adapter": f"/{text}"}
        config = by_name.build(settings | {"pipeline.stages": 1, "train.optimizer": text})
        usage = model_usage._fence(text, "text")
        publish.write_model_card(config, "adapter", 1, tmp_path, {"file": text}, usage, text)
        assert ModelCard.load(tmp_path / "README.md").data["file"] == text
        page = MarkdownIt().render((tmp_path / "README.md").read_bytes().decode())
        return re.findall("<.*?>", page)

    assert list_markup(text) == list_markup("plain")


def test_the_card_of_an_adapter_for_a_quantized_base_leads_to_the_merge(
    tmp_path, monkeypatch, capsys
):
    save_base(tmp_path, max_position_embeddings=512)
    run = train_on_chats(tmp_path, "--model.dtype=int8")
    monkeypatch.chdir(tmp_path)
    card = (export(run, "adapter") / "README.md").read_text()
    command = re.search("^thinwire (.*)$", card, re.MULTILINE)[1]
    assert main(shlex.split(command.replace("RUN", "run"))) == 0
    model = execute(card, tmp_path, monkeypatch)["model"]
    assert read_card_metadata(Path(model.name_or_path))["merged_into"] == "int8"
    capsys.readouterr()
    card = (export(run, "gguf-adapter") / "README.md").read_text()
    for shown in (card, capsys.readouterr().out):
        assert "--to gguf" in shown
        assert "--lora" not in shown


def test_a_gguf_export_names_its_file_and_has_the_system_prompt(tmp_path, capsys):
    save_base(tmp_path, max_position_embeddings=512)
    run = train_on_chats(tmp_path, system="Be brief.")
    out = export(run, "gguf", "--dtype=bfloat16")
    assert f"llama-server -m {out / 'model-bf16.gguf'}\n" in capsys.readouterr().out
    assert '\nSYSTEM """Be brief."""\n' in (out / "Modelfile").read_text()
    assert "Be brief." in (out / "README.md").read_text()
    out = export(run, "gguf-adapter")
    assert f"--lora {out / 'adapter-f16.gguf'} --chat-template-file" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("option", "reason"),
    [
        ("--lora.targets=all-linear", None),
        ("--lora.tokens=3", "trained token rows"),
        ("--lora.modules-to-save=norm", "layers that were trained whole"),
        ("--lora.targets=lm_head", "factors for the embedding or the head"),
        ("--lora.targets=experts.down_proj", "factors for fused experts"),
    ],
)
def test_an_adapter_says_when_vllm_needs_it_merged(option, reason, tmp_path, capsys):
    experts = {"model_type": "mixtral", "num_local_experts": 2} if "experts" in option else {}
    save_base(tmp_path, **experts)
    Run(tmp_path, "--lora.rank=2", option).export("adapter")
    notes = re.findall(r"the adapter has (.*), so merge it for vLLM", capsys.readouterr().err)
    assert notes == ([reason] if reason else [])

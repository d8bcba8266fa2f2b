"""``generate`` and the model card give a model the tokens that training has put before answers."""

import json
import shutil

import pytest

from tests.app import one_process
from tests.app.export.exported_runs import export
from tests.app.export.gguf_runs import byte_level, save_base
from tests.app.export.test_model_usage import execute
from tests.app.generate.test_answers import generated
from tests.released import store
from tests.released.test_runs import ARCHIVES
from thinwire.app.cli import main
from thinwire.app.cli.stand_in import open_as_run
from thinwire.app.generate import generate
from thinwire.app.runs import chat_setup
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.tasks.pretrained import texts

pytestmark = pytest.mark.long
#: Only the template writes BOS, and training then puts it before plain texts too.
TEMPLATE = (
    "{{ bos_token }}{% for m in messages %}[{{ m.role }}]{{ m.content }}{{ eos_token }}"
    "{% endfor %}{% if add_generation_prompt %}[assistant]{% endif %}"
)
DATED = TEMPLATE.replace("{% for", "{{ strftime_now('%Y') }}{% for")
ASKED = {"role": "user", "content": "Hello!"}
YES = {"role": "assistant", "content": "yes"}
NO = {"role": "assistant", "content": "no"}
CHAT = {"messages": [ASKED, YES]}
STRINGS = {"prompt": "Hello!", "completion": "yes"}
TEXT = {"text": "Hello! yes"}
IN_TEMPLATE = "{bos}[user]Hello!{eos}[assistant]"
PLAIN = "{bos}Hello!"
#: The base's template, the rows, the options, and the text before the first answer.
CASES = {
    "chats": (TEMPLATE, [CHAT], "--data.loss=assistant", IN_TEMPLATE),
    "whole chats": (TEMPLATE, [CHAT], "--data.loss=all", IN_TEMPLATE),
    "histories": (
        TEMPLATE,
        [{"prompt": [ASKED, NO, ASKED], "completion": [YES]}],
        "--data.loss=completion",
        IN_TEMPLATE,
    ),
    "alpaca": (TEMPLATE, [{"instruction": "Hello!", "output": "yes"}], "", IN_TEMPLATE),
    "strings": (TEMPLATE, [STRINGS], "--data.loss=assistant", IN_TEMPLATE),
    "joined strings": (TEMPLATE, [STRINGS], "--data.loss=completion", PLAIN),
    "strings with a system prompt": (
        TEMPLATE,
        [STRINGS],
        "--data.loss=completion --data.system=Obey",
        "{bos}[system]Obey{eos}[user]Hello!{eos}[assistant]",
    ),
    "texts": (TEMPLATE, [TEXT], "--data.loss=assistant --data.system=Obey", PLAIN),
    "chats and texts": (TEMPLATE, [CHAT, TEXT], "--data.loss=assistant", IN_TEMPLATE),
    "pairs of chats": (
        TEMPLATE,
        [{"prompt": [ASKED], "chosen": [YES], "rejected": [NO]}],
        "--train.dpo=true",
        IN_TEMPLATE,
    ),
    "joined pairs": (
        TEMPLATE,
        [{"prompt": "Hello!", "chosen": " yes", "rejected": " no"}],
        "--train.dpo=true --data.loss=completion",
        PLAIN,
    ),
    "a date": (DATED, [CHAT], "--data.date=1999-01-02", "{bos}1999[user]Hello!{eos}[assistant]"),
    "no template": (None, [STRINGS], "--data.loss=completion", "Hello!"),
    "lines": (None, [STRINGS], "--data.loss=assistant --data.system=Obey", "Obey\n\nHello!\n"),
    "spaced answers": (None, [STRINGS | {"completion": " yes"}], "--data.loss=all", "Hello!"),
}


def save_model(home, template):
    tokenizer = byte_level()
    tokenizer.chat_template = template
    save_base(home, tokenizer=tokenizer, max_position_embeddings=128)
    return tokenizer


def train(run, rows, *options):
    data = run.with_suffix(".jsonl")
    data.write_text("".join(json.dumps(row) + "\n" for row in rows * 2))
    words = [f"--model.path={run.with_name('base')}", "--model.kind=causal-lm"]
    words += [f"--data.path={data}", "--data.pack=false", "--data.validation=0"]
    words += ["--pipeline.stages=1", "--model.context=128", "--train.examples=0"]
    words += ["--train.steps=1", "--train.batch=2", "--lora.rank=2", "--lora.targets=o_proj"]
    one_process.train(run, [*words, *one_process.IN_MEMORY, *options])
    return run


@pytest.fixture
def ask(monkeypatch):
    """A function that returns the tokens which ``generate`` gives a model for "Hello!"."""
    prompts = []
    answer = generate._generate_answer

    def record_prompt(generator, generation, request, prompt, show):
        prompts.append(prompt)
        return answer(generator, generation, request, prompt, show)

    def ask(model, *options):
        with open_as_run(str(model), {}) as folder:
            generated(folder, "Hello!", "--tokens=1", *options)
        return prompts.pop()

    monkeypatch.setattr(generate, "_generate_answer", record_prompt)
    return ask


def encode(tokenizer, text):
    text = text.format(bos=tokenizer.bos_token, eos=tokenizer.eos_token)
    return tokenizer(text, add_special_tokens=False)["input_ids"]


@pytest.mark.parametrize("case", CASES)
def test_a_run_its_exports_and_their_cards_are_asked_as_trained(case, ask, tmp_path, monkeypatch):
    template, rows, options, text = CASES[case]
    expected = encode(save_model(tmp_path, template), text)
    run = train(tmp_path / "run", rows, *options.split())
    trained = texts.load_texts(StoredRun(run).read_config(), 128, None).train.tokens.ids
    prompts = {"training": trained[: len(expected)].tolist()}
    prompts["run"] = ask(run)
    prompts["base"] = ask(run, "--base")
    for form in ("adapter", "hf"):
        out = export(run, form)
        prompts[form] = ask(out)
        card = execute((out / "README.md").read_text(), out, monkeypatch)
        prompts[f"card of {form}"] = card["inputs"]["input_ids"][0].tolist()
    assert prompts == dict.fromkeys(prompts, expected)


def test_the_options_go_before_the_form_of_training(ask, tmp_path):
    tokenizer = save_model(tmp_path, TEMPLATE)
    assert ask(train(tmp_path / "chats", [CHAT]), "--no-chat") == encode(tokenizer, "Hello!")
    assert ask(train(tmp_path / "texts", [TEXT]), "--chat") == encode(tokenizer, IN_TEMPLATE)


@pytest.mark.parametrize("option", ["--system=Obey", "--image=a.png"])
def test_plain_continuation_refuses_the_parts_of_a_chat(option, tmp_path, capsys):
    save_model(tmp_path, TEMPLATE)
    assert main(["generate", str(tmp_path / "base"), "Hello!", "--no-chat", option]) == 2
    assert "leave --no-chat out" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("rows", "text"), [([TEXT], IN_TEMPLATE), ([STRINGS], PLAIN)], ids=["texts", "joined strings"]
)
def test_only_other_prompts_change_how_a_continued_adapter_is_asked(rows, text, ask, tmp_path):
    tokenizer = save_model(tmp_path, TEMPLATE)
    adapter = export(train(tmp_path / "first", [CHAT]), "adapter")
    run = train(tmp_path / "run", rows, f"--lora.adapter={adapter}", "--data.loss=completion")
    assert ask(run) == encode(tokenizer, text)


@pytest.mark.parametrize(
    ("template", "options", "has_note"),
    [
        (TEMPLATE, [], True),
        ("{% if", [], True),
        (TEMPLATE, ["--no-chat"], False),
        (None, [], False),
    ],
    ids=["template", "broken template", "no chat", "no template"],
)
def test_a_foreign_model_continues_text_and_names_the_option(
    template, options, has_note, ask, tmp_path, capsys
):
    tokenizer = save_model(tmp_path, template)
    assert ask(tmp_path / "base", *options) == encode(tokenizer, "Hello!")
    assert ("--chat" in capsys.readouterr().err) == has_note


def test_an_earlier_export_is_asked_as_its_card_says(ask, tmp_path):
    tokenizer = save_model(tmp_path, TEMPLATE)
    adapter = export(train(tmp_path / "run", [CHAT]), "adapter")
    (adapter / chat_setup.CHAT_FILE).write_text(json.dumps({"system": ""}))
    assert ask(adapter) == encode(tokenizer, IN_TEMPLATE)


def test_the_card_of_a_gguf_file_says_how_to_leave_the_template_out(tmp_path):
    save_model(tmp_path, TEMPLATE)
    for name, row in ("chats", CHAT), ("texts", TEXT):
        out = export(train(tmp_path / name, [row]), "gguf")
        assert ("/completion" in (out / "README.md").read_text()) == (row is TEXT)
        shutil.rmtree(out)


@pytest.mark.parametrize(
    ("archive", "case", "expected"),
    [
        ("126108d", "nf4", True),
        ("3cc7fdf6", "finetune-dpo", True),
        ("3cc7fdf6", "finetune-document", None),
        ("2b6fd98b", "finetune-document", False),
        ("3d215059", "finetune-document", False),
        ("3d215059", "finetune-mix", True),
        ("530b505b", "finetune-without-data", True),
    ],
)
def test_a_run_of_an_earlier_release_tells_its_form(archive, case, expected, tmp_path):
    run = store.unpack(ARCHIVES[archive], tmp_path, case)
    assert StoredRun(run).is_asked_in_template is expected

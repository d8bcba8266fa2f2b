"""``thinwire data`` shows the samples, the masks and the omissions of the run."""

import datetime

import pytest
import torch
import transformers
from PIL import Image

from tests.app.data.test_accounting import said, write
from tests.app.tasks.pretrained import test_seq2seq
from tests.app.train_line import read_arguments
from tests.models import saved
from thinwire.app.jobs.preview import build_data_preview
from thinwire.app.planning.resolve.choosing import choose_defaults
from thinwire.app.planning.resolve.consistency import complete_config
from thinwire.app.tasks.registry import task_of

TEXTS = saved.texts(12)


def both(*words):
    """Return the preview, and the run's data and samples."""
    config = complete_config(read_arguments([*words]))
    shown, task = build_data_preview(config), task_of(config)
    data = task.load_data(config)
    assert shown["left_out"] == [one.to_json() for one in data.left_out]
    return shown, data, task.build_splits(config, data).training


def of_model(folder, model, rows, *words):
    path = write(folder / "a.jsonl", [row | {"id": n} for n, row in enumerate(rows)])
    words = [f"--model.path={model}", f"--data.path={path}", "--data.validation=0", *words]
    shown, data, samples = both(*words)
    ids = saved.tokenizer().convert_tokens_to_ids(shown["samples"][0]["tokens"])
    return shown, ids, samples.get_batch(torch.tensor([0])), data


@pytest.mark.parametrize("loss", ["all", "assistant", "completion"])
def test_a_causal_model(loss, tmp_path):
    rows = [{"prompt": "one two", "completion": f"red {text}"} for text in TEXTS]
    words = [f"--data.loss={loss}", "--data.pack=false", "--model.context=9"]
    shown, ids, batch, _ = of_model(tmp_path, saved.save(tmp_path / "m"), rows, *words)
    assert batch.inputs[0, : len(ids)].tolist() == ids
    assert (batch.target[0, : len(ids) - 1] != -100).tolist() == shown["samples"][0]["counts"][1:]


def test_an_encoder_decoder(tmp_path):
    rows = [{"article": text, "highlights": "red"} for text in TEXTS]
    shown, ids, batch, _ = of_model(
        tmp_path, test_seq2seq.model(tmp_path / "m", "T5ForConditionalGeneration"), rows
    )
    given, written = batch.inputs[0, : batch.lengths[0]], batch.target[batch.target != -100]
    assert ids == [*given.tolist(), *written.tolist()]
    assert shown["samples"][0]["counts"] == [False] * len(given) + [True] * len(written)


def test_a_classifier_of_words(tmp_path):
    rows = [{"tokens": ["one", "red"], "ner_tags": ["O", "B-X"]}] * 9
    model = saved.encoder(tmp_path / "m")
    shown, ids, batch, _ = of_model(tmp_path, model, rows, "--model.kind=token-classifier")
    assert batch.inputs[0, : len(ids)].tolist() == ids
    assert (batch.target[0, : len(ids)] != -100).tolist() == shown["samples"][0]["counts"]


def test_a_classifier_of_pairs_has_the_logits_of_transformers(tmp_path):
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *saved.WORDS]
    tokenizer = transformers.BertTokenizer({word: n for n, word in enumerate(words)})
    sizes = {"hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2}
    config = transformers.BertConfig(vocab_size=len(words), **sizes, initializer_range=0.5)
    expected = transformers.BertForSequenceClassification(config).eval()
    for part in (tokenizer, expected):
        part.save_pretrained(tmp_path / "m")
    rows = [{"premise": text, "hypothesis": "red", "label": n % 2} for n, text in enumerate(TEXTS)]
    words = [f"--model.path={tmp_path / 'm'}", f"--data.path={write(tmp_path / 'a.csv', rows)}"]
    words += ["--data.validation=0", "--model.kind=classifier"]
    shown, data, samples = both(*words)
    inputs = tokenizer(TEXTS[0], "red", return_tensors="pt")
    assert shown["samples"][0]["tokens"] == inputs.tokens()
    batch, config = samples.get_batch(torch.tensor([0])), complete_config(read_arguments(words))
    first, last = task_of(config).build_model(config, data).build_stages([0, 1])
    logits = last(first(batch.inputs[:, : batch.lengths[0]]))
    torch.testing.assert_close(logits, expected(**inputs).logits)


def test_the_small_gpt(tmp_path):
    for number, name in enumerate(["a.md", "faq/b.md", "guide/c.md"]):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(TEXTS[number] * 30)
    write(tmp_path / "glossary.csv", [{"term": "mill", "description": "A house"}])
    shown, data, _ = both(f"--data.path={tmp_path}", "--model.context=8")
    assert "\n\n".join(s["text"] for s in shown["samples"]).encode() == data.train + data.validation


def test_a_model_of_images(tmp_path):
    for number in range(8):
        (folder := tmp_path / "ab"[number % 2]).mkdir(exist_ok=True)
        Image.new("RGB", (8, 8), (number, 0, 0)).save(folder / f"{number}.png")
    (tmp_path / "notes.txt").write_text("No image.")
    shown, data, _ = both(f"--data.path={tmp_path}", "--model.kind=resnet8")
    assert shown["left_out"]
    assert shown["classes"] == dict(
        zip(data.class_names, data.train.labels.bincount().tolist(), strict=True)
    )


@pytest.mark.parametrize(("written", "count"), [("m.thinking", None), ("m.other", 12)])
def test_reasoning_is_learned_under_any_name_or_counted(written, count, tmp_path):
    model, template = saved.save(tmp_path / "m"), tmp_path / "t.jinja"
    template.write_text(
        saved.TEMPLATE.replace("{{ m.content", f"{{{{ {written} }}}} {{{{ m.content")
    )
    question, answer = said("one", "two")
    rows = [{"messages": [question, answer | {"reasoning_content": "red"}]}] * 12
    shown, *_ = of_model(tmp_path, model, rows, f"--data.chat-template={template}")
    lost = {one["what"]: one["count"] for one in shown["left_out"]}
    assert lost.get("'reasoning_content' of assistant messages") == count
    assert ("red" in shown["samples"][0]["tokens"]) == (count is None)


def test_a_run_keeps_the_date_that_its_template_writes(tmp_path):
    (template := tmp_path / "t.jinja").write_text("{{ strftime_now('%d')[1] }} " + saved.TEMPLATE)
    words = [f"--model.path={saved.save(tmp_path / 'm')}", f"--data.chat-template={template}"]
    words += [f"--data.path={saved.chats(tmp_path / 'a.jsonl')}"]
    assert both(*words, "--data.date=2026-01-07")[0]["samples"][0]["tokens"][0] == "7"
    config = choose_defaults(complete_config(read_arguments(words)), both(*words)[1])
    assert config.data.date == datetime.date.today().isoformat()

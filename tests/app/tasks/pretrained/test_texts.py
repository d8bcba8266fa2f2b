"""Texts as samples: what a model is given, and what it is to predict."""

from __future__ import annotations

import itertools
import json
from pathlib import Path
from typing import Any

import pytest
import torch
import transformers

from tests.app.train_line import read_arguments
from tests.models import saved
from thinwire.app.config.config import Config, ConfigError
from thinwire.app.data.records import Record
from thinwire.app.planning.resolve.consistency import complete_config
from thinwire.app.tasks.base import IGNORED
from thinwire.app.tasks.batches import Samples
from thinwire.app.tasks.pretrained.meta_model import read_max_positions
from thinwire.app.tasks.pretrained.samples import pack_sample_bounds
from thinwire.app.tasks.pretrained.texts import Texts, resolve_context
from thinwire.app.tasks.pretrained.token_lists import tokens_from_lists
from thinwire.app.tasks.pretrained.tokens import Tokenizer
from thinwire.app.tasks.registry import task_of


@pytest.fixture(scope="module")
def causal(tmp_path_factory: pytest.TempPathFactory) -> str:
    return saved.save(tmp_path_factory.mktemp("causal"))


@pytest.fixture(scope="module")
def encoder(tmp_path_factory: pytest.TempPathFactory) -> str:
    return saved.encoder(tmp_path_factory.mktemp("encoder"))


def given(model: str, data: str, *words: str) -> tuple[Config, Texts]:
    config = complete_config(
        read_arguments([f"--model.path={model}", f"--data.path={data}", *words])
    )
    found = task_of(config).load_data(config)
    assert isinstance(found, Texts)
    return config, found


def training(config: Config, found: Texts) -> Samples:
    return task_of(config).build_splits(config, found).training


def said(tokens: Any) -> str:
    """Tokens as text, what doesn't count as a dot."""
    words = saved.tokenizer()
    return " ".join(
        "." if token == IGNORED else words.convert_ids_to_tokens(token) for token in tokens.tolist()
    )


def test_only_what_the_assistant_says_counts_packed_or_not(causal: str, tmp_path: Path) -> None:
    data = saved.chats(tmp_path / "chats.jsonl")
    first = json.loads(Path(data).read_text().splitlines()[0])["messages"]
    for pack in ("true", "false"):
        config, found = given(
            causal, data, "--data.loss=assistant", f"--data.pack={pack}", "--model.context=32"
        )
        samples = training(config, found)
        counted = 0
        for number in range(len(samples)):
            one = samples.get_batch(torch.tensor([number]))
            counted += int((one.target != IGNORED).sum())
            assert samples.count_targets(torch.tensor([number])) == int(
                (one.target != IGNORED).sum()
            )
        messages = [
            row["messages"][1]["content"]
            for row in map(json.loads, Path(data).read_text().splitlines())
        ]
        kept = found.train.tokens
        # the words of each answer, and the mark with which it ends; a line ends after that
        assert kept.loss_mask is not None
        assert int(kept.loss_mask.sum()) == sum(
            len(text.split()) + 2 for text in messages if f"{text} </s>" in said(kept.ids)
        )
        assert counted == int(kept.loss_mask.sum())
    assert kept.loss_mask is not None
    text = said(torch.where(kept.loss_mask, kept.ids, IGNORED))
    assert first[1]["content"] in text
    assert "user:" not in text


def test_a_packed_sample_is_the_same_in_every_epoch(causal: str, tmp_path: Path) -> None:
    config, found = given(causal, saved.classified(tmp_path / "a.jsonl"), "--model.context=16")
    samples = training(config, found)
    numbers = torch.arange(len(samples))
    one, other = samples.get_batch(numbers, 0), samples.get_batch(numbers, 7)
    assert torch.equal(one.inputs, other.inputs)
    assert torch.equal(samples.sample_ids(numbers, 0), samples.sample_ids(numbers, 7))
    counts = one.target[:, :-1] >= 0
    assert torch.equal(one.inputs[:, 1:][counts], one.target[:, :-1][counts])


def test_packed_samples_have_whole_conversations(causal: str, tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    path.write_text("question,answer\n" + "".join(f"{a} red,{a} warm\n" for a in "abcdefgh"))
    config, found = given(causal, str(path), "--data.loss=assistant", "--model.context=24")
    samples = training(config, found)
    assert len(found.train.tokens) == 7
    assert len(samples) == 4  # of 10 tokens each, two have room
    for number in range(4):
        batch = samples.get_batch(torch.tensor([number]))
        asked, answered = said(batch.inputs[0]), said(batch.target[0])
        assert asked.startswith("user:")
        for letter in "abcdefgh":
            assert (f"{letter} red" in asked) == (f"{letter} warm </s>" in answered)


@pytest.mark.parametrize("context", [3, 8, 100])
def test_packing_loses_nothing_and_cuts_only_what_is_too_long(context: int) -> None:
    generator = torch.Generator().manual_seed(3)
    sizes = torch.randint(1, 12, (50,), generator=generator).tolist()
    texts = [[100 * number + place for place in range(size)] for number, size in enumerate(sizes)]
    tokens = tokens_from_lists(texts)
    starts, stops = (found.tolist() for found in pack_sample_bounds(tokens, context))
    assert all(0 < b - a <= context + 1 for a, b in zip(starts, stops, strict=True))
    predicted = {at for a, b in zip(starts, stops, strict=True) for at in range(a + 1, b)}
    for first, last in itertools.pairwise(tokens.starts.tolist()):
        assert predicted >= set(range(first + 1, last))  # every token that follows one of its text
        if last - first <= context + 1:
            assert last - first < 2 or any(
                a <= first and last <= b for a, b in zip(starts, stops, strict=True)
            )


def test_questions_and_answers_need_no_chat_template(tmp_path: Path) -> None:
    model = saved.save(tmp_path / "model")
    (tmp_path / "model" / "chat_template.jinja").unlink()
    said_of_all = saved.texts(20)
    for names, expected in ((("prompt", "completion"), None), (("messages",), "no chat template")):
        path = tmp_path / f"{names[0]}.jsonl"
        rows = [dict(zip(names, (a, b), strict=False)) for a, b in itertools.pairwise(said_of_all)]
        if expected:
            rows = [{"messages": [{"role": "user", "content": row["messages"]}]} for row in rows]
        path.write_text("\n".join(map(json.dumps, rows)))
        if expected:
            with pytest.raises(ConfigError, match=expected):
                given(model, str(path))
            continue
        _, found = given(model, str(path), "--data.loss=assistant", "--data.pack=false")
        kept = found.train.tokens
        assert kept.loss_mask is not None
        first = slice(0, int(kept.starts[1]))
        assert said(kept.ids[first]) == f"{rows[0]['prompt']} \n {rows[0]['completion']} </s>"
        counted = said(kept.ids[first][kept.loss_mask[first]])
        assert counted == f"{rows[0]['completion']} </s>"


def test_rows_are_padded_to_the_longest_of_their_batch(encoder: str, tmp_path: Path) -> None:
    config, found = given(
        encoder, saved.classified(tmp_path / "a.jsonl"), "--model.kind=classifier"
    )
    assert found.classes == ("blue", "green", "red")
    samples = training(config, found)
    batch = samples.get_batch(torch.arange(4))
    assert batch.lengths is not None
    assert batch.inputs.shape == (4, 16)
    assert batch.target.shape == (4,)
    for row, length, label in zip(batch.inputs, batch.lengths.tolist(), batch.target, strict=True):
        assert (row[length:] == 0).all()
        assert said(row[length - 1 : length]) == found.classes[int(label)]
    filled = samples.pad_batch(batch, 6)
    assert filled.inputs.shape == (6, found.context)
    assert (filled.target[4:] == IGNORED).all()


def test_equal_texts_are_never_on_both_sides(encoder: str, tmp_path: Path) -> None:
    path = tmp_path / "a.jsonl"
    path.write_text(Path(saved.classified(path)).read_text() * 3)
    _, found = given(encoder, str(path), "--model.kind=classifier", "--data.validation=0.3")

    def rows(part: Any) -> set[bytes]:
        starts = part.tokens.starts.tolist()
        spans = itertools.pairwise(starts)
        return {part.tokens.ids[a:b].numpy().tobytes() for a, b in spans}

    assert rows(found.validation)
    assert not rows(found.train) & rows(found.validation)


LONG = " ".join(saved.WORDS * 4)


@pytest.mark.parametrize(
    ("text", "words", "says"),
    [
        (LONG, [], r"a.jsonl line 49 has 48 tokens, but .* at most 32; set"),
        ("one", ["--model.context=64"], r"context is 64, but .* at most 32"),
        ("one", ["--nproc=9", "--pipeline.microbatches=9"], r"has 4 blocks"),
        ("one", ["--data.text=body"], r"line 1: there is no column 'body'"),
    ],
)
def test_mistakes_are_told_where_they_are(
    text: str, words: list[str], says: str, encoder: str, tmp_path: Path
) -> None:
    path = Path(saved.classified(tmp_path / "a.jsonl"))
    path.write_text(path.read_text() + json.dumps({"text": text, "label": "red"}) + "\n")
    with pytest.raises(ConfigError, match=says):
        given(encoder, str(path), "--model.kind=classifier", *words)


def test_texts_are_cut_where_that_was_asked_for(encoder: str, tmp_path: Path) -> None:
    path = Path(saved.classified(tmp_path / "a.jsonl"))
    path.write_text(path.read_text() + json.dumps({"text": LONG, "label": "red"}) + "\n")
    _, found = given(encoder, str(path), "--model.kind=classifier", "--model.context=32")
    assert found.cut == 1
    assert "1 text cut at 32 tokens" in found.description


def test_a_label_that_a_trained_head_has_not_is_refused(tmp_path: Path) -> None:
    model = saved.save(tmp_path / "model", "BertForSequenceClassification")
    path = tmp_path / "a.jsonl"
    rows = [{"text": text, "label": i % 3} for i, text in enumerate(saved.texts(20))]
    rows[16]["label"] = 3
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    with pytest.raises(
        ConfigError, match=r"line 17: label '3' is not one of the 3 classes: 0, 1, 2"
    ):
        given(model, str(path), "--model.kind=classifier")


def test_an_unknown_model_or_one_without_a_tokenizer_is_one_line(tmp_path: Path) -> None:
    data = saved.chats(tmp_path / "chats.jsonl")
    model = tmp_path / "model"
    model.mkdir()
    with pytest.raises(ConfigError, match=r"--model\.path"):
        given(str(model), data)
    (model / "config.json").write_text('{"model_type": "t5", "architectures": ["T5Model"]}')
    with pytest.raises(ConfigError, match=r"--model\.path"):
        given(str(model), data)
    saved.save(model)
    for name in ("tokenizer.json", "tokenizer_config.json"):
        (model / name).unlink()
    with pytest.raises(ConfigError, match="has no tokenizer"):
        given(str(model), data)


@pytest.mark.parametrize("pack", ["true", "false"])
def test_a_rank_that_reads_no_text_arrives_at_the_same_batches(
    pack: str, causal: str, tmp_path: Path
) -> None:
    data = saved.chats(tmp_path / "chats.jsonl")
    config, found = given(causal, data, "--data.loss=assistant", f"--data.pack={pack}")
    task = task_of(config)
    other = task.parse_data_outline(task.serialize_data_outline(found))
    assert isinstance(other, Texts)
    assert (other.sha256, other.statistics) == (found.sha256, found.statistics)
    assert other.train.tokens.ids.untyped_storage().nbytes() == 4
    one, hollow = training(config, found), training(config, other)
    numbers = torch.arange(min(5, len(one)))
    assert len(one) == len(hollow)
    assert one.count_targets(numbers) == hollow.count_targets(numbers)
    assert one.get_batch(numbers).inputs.shape == hollow.get_batch(numbers).inputs.shape
    lengths = one.get_batch(numbers).lengths, hollow.get_batch(numbers).lengths
    assert torch.equal(*map(torch.as_tensor, lengths))


def test_a_text_that_is_cut_keeps_the_mark_at_its_end(tmp_path: Path) -> None:
    from tokenizers.processors import TemplateProcessing

    model = saved.encoder(tmp_path / "model")
    words = saved.tokenizer()
    words.backend_tokenizer.post_processor = TemplateProcessing(
        single="<s> $A </s>", special_tokens=[("<s>", 1), ("</s>", 2)]
    )
    words.save_pretrained(model)
    _, found = given(
        model,
        saved.classified(tmp_path / "a.jsonl"),
        "--model.kind=classifier",
        "--model.context=6",
    )
    starts = found.train.tokens.starts.tolist()
    rows = [found.train.tokens.ids[a:b].tolist() for a, b in itertools.pairwise(starts)]
    assert found.cut > 0
    assert {(row[0], row[-1]) for row in rows} == {(1, 2)}
    assert max(map(len, rows)) == 6


def test_another_file_may_be_validated_on(causal: str, tmp_path: Path) -> None:
    data, other = saved.chats(tmp_path / "a.jsonl", 5), saved.chats(tmp_path / "b.jsonl", 3)
    _, found = given(causal, data, f"--data.validation={other}")
    assert (len(found.train.tokens), len(found.validation.tokens)) == (2, 3)  # which both have
    with pytest.raises(ConfigError, match=r"--data.validation: there is no .*c\.jsonl"):
        given(causal, data, f"--data.validation={tmp_path / 'c.jsonl'}")
    with pytest.raises(ConfigError, match=r"--data.validation is empty"):
        given(causal, data, "--data.validation=")


def test_few_texts_stay_whole_where_each_is_a_sample(causal: str, tmp_path: Path) -> None:
    data = saved.chats(tmp_path / "chats.jsonl", 5)
    config, found = given(causal, data, "--data.pack=false", "--data.validation=0.2")
    assert len(training(config, found)) == 4
    assert len(found.validation.tokens) == 1


def test_texts_with_nothing_to_predict_are_refused(causal: str, tmp_path: Path) -> None:
    rows = [{"messages": [{"role": "user", "content": text}]} for text in saved.texts(20)]
    path = tmp_path / "a.jsonl"
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    with pytest.raises(ConfigError, match="nothing to train on: no token"):
        given(causal, str(path), "--data.loss=assistant")
    (tmp_path / "short.txt").write_text("red one two is are old")
    with pytest.raises(ConfigError, match="nothing to validate on"):
        given(causal, str(tmp_path / "short.txt"), "--model.context=2")


def test_classes_that_are_named_keep_their_order_whatever_the_data_have(
    encoder: str, tmp_path: Path
) -> None:
    data = tmp_path / "some.jsonl"
    rows = [{"text": f"{n} is red", "label": ["warm", "cold"][n % 2]} for n in range(40)]
    data.write_text("\n".join(map(json.dumps, rows)))
    words = ("--model.kind=classifier", "--model.context=16")
    _, found = given(encoder, str(data), *words)
    assert found.classes == ("cold", "warm")
    named = [f"--data.classes={name}" for name in ("old", "warm", "cold")]
    _, found = given(encoder, str(data), *words, *named)
    assert found.classes == ("old", "warm", "cold")
    assert found.train.labels is not None
    assert set(found.train.labels.tolist()) == {1, 2}
    with pytest.raises(ConfigError, match="not one of the 2 classes"):
        given(encoder, str(data), *words, *named[:2])


def test_a_class_whose_texts_are_all_held_out_is_one_all_the_same(
    encoder: str, tmp_path: Path
) -> None:
    data = tmp_path / "rare.jsonl"
    rows = [{"text": f"{n} is new", "label": "rare" if n == 7 else n % 2} for n in range(30)]
    data.write_text("\n".join(map(json.dumps, rows)))
    for seed in range(8):
        words = ("--model.kind=classifier", "--model.context=16", "--data.validation=0.5")
        _, found = given(encoder, str(data), *words, f"--data.seed={seed}")
        assert found.classes == ("0", "1", "rare")


def test_a_tokenizer_with_more_tokens_than_the_model_is_refused(tmp_path: Path) -> None:
    model = saved.save(tmp_path / "small", vocab_size=20)
    (tmp_path / "a.txt").write_text("one two three red ~ } | z y x " * 200)
    with pytest.raises(ConfigError, match=r"has token \d+, but the model knows 20"):
        given(model, str(tmp_path / "a.txt"), "--model.context=16")


def test_what_a_run_has_kept_of_a_model_is_none(causal: str, tmp_path: Path) -> None:
    (tmp_path / "run" / "model").mkdir(parents=True)
    (tmp_path / "run" / "config.toml").write_text("")
    with pytest.raises(ConfigError, match=r"without weights; write them with thinwire export"):
        read_arguments([f"--model.path={tmp_path / 'run' / 'model'}"])


def test_an_unknown_target_of_lora_is_named(causal: str, tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("one two three red " * 200)
    words = ("--model.context=16", "--lora.rank=2", "--lora.targets=q_proj,v_porj")
    config, found = given(causal, str(tmp_path / "a.txt"), *words)
    with pytest.raises(ConfigError, match=r"no layer 'v_porj'; did you mean 'v_proj'"):
        task_of(config).build_model(config, found)


def test_an_encoder_that_is_to_continue_texts_hints_at_classes(
    encoder: str, tmp_path: Path
) -> None:
    (tmp_path / "a.txt").write_text("one two three red " * 200)
    with pytest.raises(ConfigError, match=r"--model.kind classifier"):
        given(encoder, str(tmp_path / "a.txt"), "--model.context=16")


def test_many_texts_have_the_tokens_that_each_has(
    causal: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    found = [Record(text, None, "a") for text in saved.texts(7)]
    whole = Tokenizer(causal).encode_for_lm(found, "all")
    monkeypatch.setattr("thinwire.app.tasks.pretrained.tokens.CHUNK", 3)
    parts = Tokenizer(causal).encode_for_lm(found, "all")
    assert torch.equal(whole.ids, parts.ids)
    assert torch.equal(whole.starts, parts.starts)


def test_what_one_process_has_read_others_take(
    causal: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config, found = given(causal, saved.chats(tmp_path / "chats.jsonl"), "--model.context=32")
    first = task_of(config).load_data(config, tmp_path)
    monkeypatch.setattr(Tokenizer, "__init__", None)
    other = task_of(config).load_data(config, tmp_path)
    assert isinstance(other, Texts)
    assert other.sha256 == found.sha256 == first.sha256
    one, same = training(config, found), training(config, other)
    numbers = torch.arange(len(one))
    assert torch.equal(one.get_batch(numbers).inputs, same.get_batch(numbers).inputs)
    assert torch.equal(one.get_batch(numbers).target, same.get_batch(numbers).target)
    assert (other.description, other.statistics) == (found.description, found.statistics)


@pytest.mark.parametrize("settings", [transformers.BloomConfig, transformers.XLNetConfig])
def test_a_model_without_a_limit_of_positions_gets_a_finite_context(causal, settings) -> None:
    config = complete_config(read_arguments([f"--model.path={causal}", f"--data.path={causal}"]))
    limit = read_max_positions(settings())
    assert resolve_context(config, limit, packed=False) == 8192

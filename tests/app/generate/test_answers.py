"""``generate``, ``eval --generate`` and ``--train.examples`` beside transformers' generate."""

import json
import math

import pytest
import torch

from tests.app.generate.test_generation_settings import model_in
from tests.app.one_process import IN_MEMORY, ONLY_RANK, RAW, evaluate, summary_of, train
from tests.command_lines import parse_generate_args
from tests.models import saved
from thinwire.app.config.config import ConfigError
from thinwire.app.generate.generate import run_generation
from thinwire.app.planning.resolve import consistency
from thinwire.app.runs import run_folder
from thinwire.pipeline.single_process import process_group

QUESTIONS = ["red green", "blue", "old new", "warm", "one"]
LIMIT = 64  # positions of the model


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("answers")


@pytest.fixture(scope="module")
def model(folder):
    """A model that says words only, and ends its answer after any of the first six words."""
    model = model_in(folder / "model", max_position_embeddings=LIMIT)
    words = saved.tokenizer().convert_tokens_to_ids(saved.WORDS)
    with torch.no_grad():
        head = torch.zeros_like(model.lm_head.weight)
        head[words, 1:] = model.lm_head.weight[words, 1:]
        # The first hidden value says whether to end, and no layer changes it.
        head[model.config.eos_token_id, 0] = 50
        model.lm_head.weight.copy_(head)
        model.model.embed_tokens.weight[:, 0] = -0.1
        model.model.embed_tokens.weight[words[:6], 0] = 20
        for layer in model.model.layers:
            layer.self_attn.o_proj.weight[0] = 0
            layer.mlp.down_proj.weight[0] = 0
    model.save_pretrained(folder / "model")
    return model


def continued(model, prompt, most):
    """Return the greedy text after ``prompt``, by transformers."""
    tokenizer = saved.tokenizer()
    ids = tokenizer(prompt, return_tensors="pt").input_ids
    tokens = model.generate(ids, max_new_tokens=most, do_sample=False)[0, ids.shape[1] :]
    return tokenizer.decode(tokens, skip_special_tokens=True).strip()


@pytest.fixture(scope="module")
def answers(model):
    return [continued(model, f"user: {question} </s>\nassistant: ", 48) for question in QUESTIONS]


@pytest.fixture(scope="module")
def run(folder, answers):
    """A run in two stages that leaves the model as it is. The second held-out answer is not the
    model's, and the third is empty."""
    expected = [answers[0], f"red {answers[1]}", " ", *answers[3:]]
    with (folder / "held.jsonl").open("w") as file:
        for question, answer in zip(QUESTIONS, expected, strict=True):
            chat = [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]
            print(json.dumps({"messages": chat}), file=file)
    options = [f"--model.path={folder / 'model'}", f"--data.validation={folder / 'held.jsonl'}"]
    options += [f"--data.path={saved.chats(folder / 'chats.jsonl', 2)}", "--data.pack=false"]
    options += ["--steps=1", "--train.batch=2", "--train.lr=1e-30", "--train.examples=2"]
    assert train(folder / "run", [*options, *IN_MEMORY, *RAW]).how == "complete"
    return folder / "run"


@pytest.fixture(scope="module")
def scored(run):
    document, shown = evaluate(run, "--codec=off", "--prompts=3", "--json")
    return document["generated"], shown


def test_the_first_prompts_are_answered_as_by_transformers(scored, answers):
    found = [(one["prompt"], one["answer"]) for one in scored[0]["answers"]]
    assert found == [(QUESTIONS[k], answers[k]) for k in range(3)]


def test_exact_matches_are_counted_with_their_standard_error(scored):
    expected = {"prompts": 3, "scored": 2, "matches": 1, "left_out": 0}
    expected |= {"exact_match": 1 / 2, "standard_error": math.sqrt(1 / 8)}
    assert {name: scored[0][name] for name in expected} == pytest.approx(expected)


def test_the_score_is_shown_with_the_first_mismatch(scored, answers):
    assert "at most 3 prompts, exact match  1/2" in scored[1]
    assert f"'blue' gave '{answers[1]}' instead of 'red {answers[1]}'" in scored[1]


def test_a_run_shows_the_answers_before_and_after_training(run, answers):
    examples = summary_of(run)["examples"]
    assert [example["trained"] for example in examples] == [False, True]
    assert all(example["before"] == example["after"] for example in examples)
    assert examples[0]["after"] == answers[QUESTIONS.index(examples[0]["prompt"])]


def generated(run, *words):
    config, folder, request = parse_generate_args([str(run), *words, "--nproc=1"])
    config = consistency.complete_config(config, 1)
    with process_group():
        return run_generation(
            config, ONLY_RANK, run_folder.open_read_only(config, folder, 0, 0), request
        )


def test_a_text_is_printed_once_with_its_continuation(run, model, capsys):
    document = generated(run, "one two", "--no-chat", "--tokens=2")
    expected = continued(model, "one two", 2)
    assert (document["text"], document["tokens"]) == (f" {expected}", 2)
    assert capsys.readouterr().out.startswith(f"one two {expected}\n\n2 tokens: the first after")


def test_only_the_answer_of_a_chat_is_printed(run, answers, capsys):
    generated(run, QUESTIONS[0])
    assert capsys.readouterr().out.splitlines()[0].strip() == answers[0]


def test_a_text_ends_with_the_last_position_of_the_model(run):
    assert generated(run, " ".join(["one"] * (LIMIT - 1)), "--no-chat")["tokens"] == 1


def test_a_prompt_that_leaves_no_room_for_an_answer_is_refused(run):
    with pytest.raises(ConfigError, match="has 64 tokens, but the model takes 1 to 63"):
        generated(run, " ".join(["one"] * LIMIT), "--no-chat")

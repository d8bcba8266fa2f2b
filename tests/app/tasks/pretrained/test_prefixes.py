"""A prefix that chats share is computed and sent once in a micro-batch, with the same result."""

import json
import random

import pytest
import torch
import transformers

from tests.app import one_process
from tests.app.tasks.pretrained.test_microbatches import IN_MEMORY, positions_counted, text
from tests.app.train_line import parse_train_args
from tests.models import saved, todays
from thinwire.app.export.export import export_run
from thinwire.app.planning.resolve.resolve import resolve
from thinwire.app.runs import inference_settings
from thinwire.app.runs.metrics import read_metrics
from thinwire.app.tasks.base import IGNORED
from thinwire.app.tasks.batches import Batch, SampleLengths
from thinwire.app.tasks.microbatches import Microbatching, PrefixSharing
from thinwire.app.tasks.registry import task_of
from thinwire.app.tasks.shared_prefixes import choose_prefixes, match_prefixes
from thinwire.app.train.report import details

TEMPLATE = (
    "{% for m in messages %}{{ m.role }}: {% if m.role == 'assistant' %}{% generation %}"
    "{{ m.content }} </s>{% endgeneration %}{% else %}{{ m.content }} </s>{% endif %}{% endfor %}"
)


def write_chats(file, prompts, rest=None):
    """Write a chat for each length of a prompt. Prompts of equal lengths are equal."""
    chats = []
    for seed, prompt in enumerate(prompts):
        length = rest or 3 + seed * 5 % 8
        question = f"{text(prompt, prompt)} {text(length, 1000 + seed)}"
        turns = {"user": question, "assistant": text(length, 2000 + seed)}
        chats.append([{"role": role, "content": content} for role, content in turns.items()])
    file.write_text("".join(json.dumps({"messages": chat}) + "\n" for chat in chats))
    return chats


def sgd_step(model, chats):
    """Take a step at a learning rate of 1, one chat at a time, and return its loss."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(model.name_or_path)
    total = count = 0
    for chat in chats:
        row = tokenizer.apply_chat_template(
            chat, return_assistant_tokens_mask=True, return_tensors="pt"
        )
        counts = row["assistant_masks"][0, 1:].bool()
        logits = model(input_ids=row["input_ids"]).logits[0, :-1][counts]
        target = row["input_ids"][0, 1:][counts]
        total += torch.nn.functional.cross_entropy(logits, target, reduction="sum")
        count += len(target)
    (total / count).backward()
    torch.optim.SGD(model.parameters(), 1.0).step()
    return total.item() / count


def options(folder, name="LlamaForCausalLM", **changes):
    model = saved.save(folder / "model", name, max_position_embeddings=640, **changes)
    (folder / "model/chat_template.jinja").write_text(TEMPLATE)
    return [
        *(f"--model.path={model}", f"--data.path={folder / 'chats.jsonl'}", "--data.pack=false"),
        *("--data.loss=assistant", "--data.validation=0", "--link.rate=none", "--train.batch=16"),
        *("--model.context=640", *IN_MEMORY),
    ]


ONE_STEP = [
    *("--train.optimizer=sgd(momentum=0)", "--train.lr=1", "--train.weight_decay=0"),
    *("--train.clip=0", "--steps=1", *one_process.RAW),
]


def losses(run):
    return [record["loss"] for record in read_metrics(run) if "loss" in record]


def assert_is_the_step_of_transformers(folder, chats):
    load = transformers.AutoModelForCausalLM.from_pretrained
    expected = load(folder / "model")
    run = folder / "run"
    assert losses(run) == pytest.approx([sgd_step(expected, chats)], abs=1e-5)
    assert export_run(inference_settings.load_to_evaluate(run, {}), run, "hf", folder / "hf") == 0
    found = load(folder / "hf").state_dict()
    torch.testing.assert_close(found, expected.state_dict(), atol=1e-6, rtol=0)


@pytest.mark.long
def test_a_prompt_of_400_tokens_beside_100_others_takes_less_than_half(tmp_path):
    chats = write_chats(tmp_path / "chats.jsonl", [399] * 16, rest=48)
    words = [*options(tmp_path, num_hidden_layers=2), *ONE_STEP]
    with positions_counted() as positions:
        assert one_process.train(tmp_path / "run", words).how == "complete"
    assert_is_the_step_of_transformers(tmp_path, chats)
    config = transformers.AutoConfig.from_pretrained(tmp_path / "model")
    computed = sum(positions) / config.num_hidden_layers
    assert computed == 4 * 400 + 16 * 99
    summary = one_process.summary_of(tmp_path / "run")
    assert summary["prefix_saving"] == pytest.approx(1 - computed / (16 * 499))
    assert "saved about 60 % of the positions" in " ".join(details.describe_details(summary))
    assert [link["values"] for link in summary["links"]] == [computed * config.hidden_size] * 2


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "option"),
    [
        ("MistralForCausalLM", "--pipeline.microbatch-tokens=64"),
        ("Qwen2ForCausalLM", "--train.recompute-above=40"),
        ("GPT2LMHeadModel", "--train.accumulate=2"),
    ],
)
def test_several_prompts_and_chats_without_one_give_the_same_step(name, option, tmp_path):
    chats = write_chats(tmp_path / "chats.jsonl", [60, 90] * 7 + [0, 5])
    words = [*options(tmp_path, name), *ONE_STEP, option]
    assert one_process.train(tmp_path / "run", words).how == "complete"
    assert one_process.summary_of(tmp_path / "run")["prefix_saving"] > 0.2
    assert_is_the_step_of_transformers(tmp_path, chats)


def todays_options(folder, family):
    """Return the options for a model of this year, whose windows are shorter than the chats."""
    todays.save(family, folder / "model")
    (folder / "model/chat_template.jinja").write_text(TEMPLATE)
    return [
        *(f"--model.path={folder / 'model'}", f"--data.path={folder / 'chats.jsonl'}"),
        *("--data.pack=false", "--data.loss=assistant", "--data.validation=0", "--train.batch=6"),
        *("--link.rate=none", "--model.context=640", *IN_MEMORY, *ONE_STEP),
    ]


@pytest.mark.long
@pytest.mark.parametrize("family", ["qwen3.5-moe", "gpt-oss"])
def test_a_shared_token_counts_in_the_router_loss_once_for_each_chat(family, tmp_path):
    write_chats(tmp_path / "chats.jsonl", [20] * 6)
    words = [*todays_options(tmp_path, family), "--pipeline.microbatches=2"]
    records = []
    for shares in ("true", "false"):
        run = tmp_path / shares
        assert (
            one_process.train(run, [*words, f"--pipeline.share-prefix={shares}"]).how == "complete"
        )
        assert bool(one_process.summary_of(run)["prefix_saving"]) == (shares == "true")
        records.append(next(record for record in read_metrics(run) if "loss" in record))
    for name in ("loss", "aux_loss", "grad_norm"):
        assert records[0][name] == pytest.approx(records[1][name], rel=1e-5)


@pytest.mark.long
def test_a_first_stage_without_adapters_may_recompute(tmp_path):
    chats = write_chats(tmp_path / "chats.jsonl", [20] * 6)
    words = [*todays_options(tmp_path, "nemotron-h"), "--train.recompute"]
    words += ["--lora.rank=2", "--lora.targets=q_proj"]  # Only the last stage has attention.
    assert one_process.train(tmp_path / "run", words).how == "complete"
    expected = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "model")
    assert losses(tmp_path / "run") == pytest.approx([sgd_step(expected, chats)], abs=1e-5)


@pytest.mark.long
def test_a_recurrent_model_shares_prefixes(tmp_path):
    write_chats(tmp_path / "chats.jsonl", [20] * 6)
    words = todays_options(tmp_path, "qwen3.5")
    assert one_process.train(tmp_path / "run", words).how == "complete"
    assert one_process.summary_of(tmp_path / "run")["prefix_saving"] > 0


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "prompt", "option"),
    [
        ("LlamaForCausalLM", 0, "--steps=1"),
        ("LlamaForCausalLM", 60, "--pipeline.share-prefix=false"),
        ("LlamaForCausalLM", 60, "--model.dropout=0.1"),
        ("LlamaForCausalLM", 60, "--data.loss=all"),
    ],
)
def test_nothing_is_shared_if_it_saves_little_or_changes_the_result(name, prompt, option, tmp_path):
    write_chats(tmp_path / "chats.jsonl", [prompt] * 16)
    words = [*options(tmp_path, name), *ONE_STEP, option]
    assert one_process.train(tmp_path / "run", words).how == "complete"
    assert one_process.summary_of(tmp_path / "run")["prefix_saving"] == 0


@pytest.mark.parametrize(
    ("option", "prompts", "found"),
    [
        ("--steps=1", [40, 70] * 256, [41, 71]),
        ("--pipeline.microbatches=2", [40] * 32, [41]),
        # A chat would have its prefix in one epoch and not in the next, and lose its reference.
        ("--pipeline.microbatches=2", [40] * 28 + [0] * 4, []),
    ],
)
def test_the_prompts_of_a_file_are_found(option, prompts, found, tmp_path):
    write_chats(tmp_path / "chats.jsonl", prompts)
    config = resolve(parse_train_args([*options(tmp_path), option])[0])
    task = task_of(config)
    data = task.load_data(config)
    training = task.build_splits(config, data).training
    sharing = Microbatching.from_config(config, task.build_model(config, data), 0, training).sharing
    assert sorted(map(len, sharing.prefixes)) == found  # The template adds one token.


@pytest.mark.long
@pytest.mark.parametrize("original", [75, 640])
def test_longrope_shares_only_if_no_chat_can_switch_its_frequencies(original, tmp_path):
    chats = write_chats(tmp_path / "chats.jsonl", [60] * 16)  # They have 69 to 83 tokens.
    factors = {"short_factor": [1.0] * 4, "long_factor": [4.0] * 4}
    rope = {"rope_type": "longrope", "rope_theta": 1e4, "partial_rotary_factor": 1.0, **factors}
    changes = {"rope_parameters": rope, "original_max_position_embeddings": original}
    words = [*options(tmp_path, "Phi3ForCausalLM", **changes), *ONE_STEP]
    # Like chats of thousands of tokens, two of these fit into a micro-batch only if they share.
    words.append("--pipeline.microbatch-tokens=100")
    assert one_process.train(tmp_path / "run", words).how == "complete"
    assert bool(one_process.summary_of(tmp_path / "run")["prefix_saving"]) == (original == 640)
    assert_is_the_step_of_transformers(tmp_path, chats)


def by_tokens(tokens, batch, prefixes=()):
    sharing = PrefixSharing(frozenset(prefixes))
    return Microbatching(batch, batch, 4, tokens, ranks=2, stages=2, packs=True, sharing=sharing)


@pytest.mark.parametrize("batch", [4, 8, 16])
def test_a_prompt_of_400_tokens_halves_chats_of_uneven_lengths_at_any_batch(batch):
    lengths = tuple(400 + 20 + 160 * k // 255 for k in range(256))
    extent = SampleLengths(600, lengths=lengths, prefixes=((1,) * 400,) * 256)
    assert by_tokens(512, batch).estimate_prefix_saving(extent) > 0.5


def test_prefixes_that_begin_alike_give_their_rows_different_ids():
    prefixes = [(5,) * 300 + (own,) * 100 for own in (6, 7)]
    inputs = torch.tensor([[*prefixes[k % 2], *[10 + k] * 100] for k in range(8)])
    target = inputs.masked_fill(inputs < 10, IGNORED)
    batch = Batch(inputs, target, torch.arange(8), torch.full((8,), 500))
    rows, _ = by_tokens(512, 8, prefixes).split_batch(batch, None)
    assert len(set(rows.sample_ids.tolist())) == len(rows.inputs) == 16


def test_frequent_prompts_become_prefixes_and_rare_ones_share_the_header():
    header = (1, 2, 3)
    prompts = [header + (7,) * 200] * 120 + [header + (8,) * 100] * 76 + [header + (9,) * 300] * 4
    texts = [(*prompt, 100 + k % 5, k) for k, prompt in enumerate(prompts)]
    assert match_prefixes(texts, choose_prefixes(texts, 16)) == prompts[:196] + [header] * 4


@pytest.mark.parametrize("seed", range(20))
def test_the_rows_of_a_step_give_back_its_samples_within_the_estimated_memory(seed):
    draw = random.Random(seed)
    prefixes = [(5,) * draw.randrange(1, 300), (6,) * draw.randrange(1, 30), ()]
    texts = [[*draw.choice(prefixes), *[10 + k] * draw.randrange(1, 200)] for k in range(16)]
    inputs = torch.nn.utils.rnn.pad_sequence([*map(torch.tensor, texts)], batch_first=True)
    lengths = torch.tensor([*map(len, texts)])
    batch = Batch(inputs, inputs.masked_fill(inputs < 10, IGNORED), torch.arange(16), lengths)
    rows, shapes = by_tokens(256, 16, prefixes).split_batch(batch, None)
    assert len(set(rows.sample_ids.tolist())) == len(rows.inputs)
    assert (rows.target != IGNORED).sum() == (inputs >= 10).sum()
    extent = SampleLengths(inputs.shape[1], prefixes=tuple(prefixes))
    (most,) = by_tokens(256, 16).max_microbatch_rows(extent, held=1)
    found = {}
    parts = torch.arange(len(rows.inputs)).split([shape[0] for shape in shapes])
    for shape, part in zip(shapes, parts, strict=True):
        assert rows.lengths[part].sum() <= round(most * extent.longest)
        prefix = []
        for number, row in enumerate(part):
            tokens = rows.inputs[row, : min(shape[1], rows.lengths[row])].tolist()
            if number < shape.prefix_rows:
                prefix += tokens
            else:
                found[int(rows.sample_ids[row])] = prefix + tokens
    assert found == dict(enumerate(texts))


def test_a_mixture_that_returns_router_logits_shares_prefixes(tmp_path):
    write_chats(tmp_path / "chats.jsonl", [30] * 16)
    words = options(tmp_path, "Qwen3MoeForCausalLM", output_router_logits=True)
    config = resolve(parse_train_args(words)[0])
    task = task_of(config)
    assert task.build_model(config, task.load_data(config)).shares_prefixes

"""Micro-batches by tokens: how samples are grouped, what is computed, and what is learned."""

import contextlib
import copy
import json
import math
import random
import tomllib

import pytest
import torch
import transformers

from tests.app import one_process
from tests.app.tasks.pretrained.test_seq2seq import model as seq2seq_model
from tests.app.train_line import parse_train_args
from tests.models import saved
from thinwire.app.config import by_name, spelling
from thinwire.app.config.config import ConfigError
from thinwire.app.planning.resolve import resuming
from thinwire.app.planning.resolve.choosing import build_sampler
from thinwire.app.planning.resolve.resolve import resolve
from thinwire.app.runs.metrics import read_metrics
from thinwire.app.tasks.batches import BatchSampler, SampleLengths
from thinwire.app.tasks.microbatches import Microbatching, divide_among_replicas
from thinwire.app.tasks.pretrained.samples import TextSamples
from thinwire.app.tasks.pretrained.token_lists import tokens_from_lists
from thinwire.app.tasks.registry import task_of

TEXTS = {"model.kind": "causal-lm", "model.path": "model"}
IN_MEMORY = ["--link.transport=memory", "--pipeline.stages=2"]
UNEVEN = [9, 60, 14, 11, 150, 33, 8, 21, 95]


def drawn(seed, count=16):
    draw = random.Random(seed)
    return [round(math.exp(draw.uniform(math.log(10), math.log(900)))) for _ in range(count)]


def text(length, seed):
    return " ".join(random.Random(seed).choices(saved.WORDS, k=length))


def chats(folder, lengths, name="LlamaForCausalLM", **changes):
    """Return the options of plain SGD on all weights, with texts of these lengths."""
    model = saved.save(folder / "model", name, max_position_embeddings=256, **changes)
    rows = [json.dumps({"text": text(length, seed)}) + "\n" for seed, length in enumerate(lengths)]
    (folder / "texts.jsonl").write_text("".join(rows))
    return [
        *(f"--model.path={model}", f"--data.path={folder / 'texts.jsonl'}", "--data.pack=false"),
        *("--data.validation=0", "--link.rate=none", "--forward=raw", "--backward=raw"),
        *("--train.optimizer=sgd(momentum=0)", "--train.lr=0.5", "--train.weight_decay=0"),
        *("--train.clip=0", "--train.schedule=constant", "--train.warmup-steps=1", "--threads=1"),
    ]


@contextlib.contextmanager
def positions_counted(ending="MLP"):
    """Collect the positions of each pass through a module whose class has this name."""
    positions = []

    def note(module, inputs):
        is_trained = module.training and torch.is_grad_enabled()
        if type(module).__name__.endswith(ending) and is_trained and not inputs[0].is_meta:
            positions.append(inputs[0].shape[:-1].numel())

    with torch.nn.modules.module.register_module_forward_pre_hook(note):
        yield positions


def assert_trains_like_transformers(folder, words, steps):
    """Compare the losses and gradient norms of a run with those of its texts, one at a time."""
    config = resolve(parse_train_args(words)[0])
    task = task_of(config)
    samples = task.build_splits(config, task.load_data(config)).training
    model = transformers.AutoModelForCausalLM.from_pretrained(folder / "model")
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    records = [record for record in read_metrics(folder / "run") if "loss" in record]
    assert len(records) == steps
    for record, (_, numbers) in zip(
        records, build_sampler(config, task, samples).iter_steps(), strict=False
    ):
        batch = samples.get_batch(torch.cat(numbers))
        texts = [
            row[None, :length] for row, length in zip(batch.inputs, batch.lengths, strict=True)
        ]
        total = sum(model(x, labels=x).loss * (x.numel() - 1) for x in texts)
        loss = total / sum(x.numel() - 1 for x in texts)
        optimizer.zero_grad()
        loss.backward()
        norm = torch.nn.utils.get_total_norm([p.grad for p in model.parameters()])
        optimizer.step()
        assert record["loss"] == pytest.approx(loss.item(), abs=1e-5)
        assert record["grad_norm"] == pytest.approx(norm.item(), rel=1e-4)


def microbatching(number, tokens, packs=True, stages=2, batch=16):
    return Microbatching(batch, batch, number, tokens, stages, stages, packs)


@pytest.mark.parametrize("packs", [False, True])
@pytest.mark.parametrize("stages", [1, 2])
def test_groups_have_each_sample_once_within_their_limits(packs, stages):
    for seed in range(30):
        sizes = [*zip(drawn(seed), drawn(-seed - 1), strict=True)]
        sizes = sizes if seed % 2 else [size[:1] for size in sizes]
        groups = microbatching(8, 512, packs, stages).group_rows(sizes)
        assert sorted(row for rows in groups for row in rows) == [*range(16)]
        for rows in groups:
            by_input = [*zip(*(sizes[row] for row in rows), strict=True)]
            assert len(rows) == 1 or len(rows) * sum(map(max, by_input)) <= 512
            assert packs or all(len(rows) * max(x) <= 1.1 * sum(x) for x in by_input)
        tokens = [sum(sum(sizes[row]) for row in rows) for rows in groups]
        assert [tokens[0], tokens[-1]] == sorted(tokens)[:2]


def test_a_pipeline_fills_with_small_micro_batches_and_one_stage_needs_none():
    sizes = [(64,)] * 16
    assert [*map(len, microbatching(8, 512, stages=1).group_rows(sizes))] == [8, 8]
    assert [*map(len, microbatching(8, 512, stages=2).group_rows(sizes))] == [2, 2, 3, 4, 3, 2]


@pytest.mark.parametrize("packs", [False, True])
@pytest.mark.parametrize(("count", "rows"), [(3, [5, 5, 6]), (16, [1] * 16), (20, [1] * 16)])
def test_a_given_number_of_micro_batches_divides_the_samples_evenly(packs, count, rows):
    groups = microbatching(count, None, packs).group_rows([(length,) for length in drawn(0)])
    assert sorted(map(len, groups)) == rows


@pytest.mark.parametrize(("count", "tokens"), [(16, 512), (16, 2048), (4, None), (16, None)])
def test_no_step_holds_more_tokens_than_the_estimate_counts(count, tokens):
    data = drawn(0, 40)
    extent = SampleLengths(max(data), largest=tuple(sorted(data, reverse=True)))
    bound = sum(microbatching(count, tokens).max_microbatch_rows(extent, 3)) * max(data)
    for seed in range(50):
        lengths = random.Random(seed).sample(data, 16)
        groups = microbatching(count, tokens).group_rows([(length,) for length in lengths])
        held = sorted(sum(lengths[row] for row in rows) for rows in groups)[-3:]
        assert sum(held) <= bound + 1e-6


@pytest.mark.parametrize("samples", [4, 8, 16])
@pytest.mark.parametrize("held", [3, 5])
def test_no_step_keeps_more_tokens_below_a_threshold_than_the_estimate_counts(samples, held):
    data = drawn(0, 40)
    longest = max(data)
    extent = SampleLengths(longest, largest=tuple(sorted(data, reverse=True)))
    splitter = microbatching(16, 4 * longest, packs=True)
    bounds = splitter.max_microbatch_rows(extent, held, samples, spreads=True)
    threshold = 0.25  # of the longest sample
    for seed in range(50):
        lengths = random.Random(seed).sample(data, samples)
        groups = splitter.group_rows([(length,) for length in lengths])
        sizes = sorted(sum(lengths[row] for row in rows) / longest for rows in groups)[-held:]
        assert max(sizes) <= max(bounds) + 1e-6
        assert sum(min(x, threshold) for x in sizes) <= sum(min(x, threshold) for x in bounds)


@pytest.mark.parametrize(("shares", "part"), [("8,8", 1 / 2), ("12,4", 3 / 4)])
def test_replicas_get_tokens_in_proportion_to_their_shares(shares, part):
    config = by_name.build(
        TEXTS | {"parallel.data": 2, "parallel.shares": shares, "pipeline.stages": 1}
    )
    for seed in range(10):
        lengths = torch.tensor(drawn(seed))
        samples = TextSamples(tokens_from_lists([[5] * n for n in lengths]), 1024, 0)
        first, second = divide_among_replicas(config, samples, torch.arange(16))
        assert sorted([*first.tolist(), *second.tolist()]) == [*range(16)]
        assert lengths[first].sum() / lengths.sum() == pytest.approx(part, abs=0.02)


@pytest.mark.parametrize(("count", "shares"), [(17, [8]), (17, [4, 4]), (9, [5, 2, 1]), (3, [8])])
def test_an_epoch_has_every_sample_in_as_many_steps_as_trainer_takes(count, shares):
    sampler = BatchSampler(count, 8, 0, replicas=len(shares), shares=shares)
    assert sampler.steps_per_epoch == math.ceil(count / 8)
    steps = zip(range(sampler.steps_per_epoch), sampler.iter_steps(), strict=False)
    assert torch.cat([torch.cat(numbers) for _, (_, numbers) in steps]).sort().values.tolist() == [
        *range(count)
    ]


@pytest.mark.parametrize(
    ("given", "tokens"),
    [
        (TEXTS, 512),
        (TEXTS | {"pipeline.microbatch_tokens": 100, "train.accumulate": 4}, 100),
        (TEXTS | {"pipeline.microbatches": 8}, None),
        (TEXTS | {"plan.forward": "off", "plan.backward": "off"}, None),
        ({}, None),
    ],
)
def test_stored_settings_keep_the_kind_of_micro_batches(given, tokens, tmp_path):
    config = by_name.build(given)
    stored = spelling.flatten_tables(tomllib.loads(spelling.to_toml(config)), tmp_path)
    for values in (given, stored, by_name.to_values(config)):
        assert by_name.build(values).pipeline.microbatch_tokens == tokens


@pytest.mark.parametrize(
    ("stored", "given", "tokens"),
    [
        ({}, {"pipeline.microbatches": 2}, None),
        ({"pipeline.microbatches": 2}, {"pipeline.microbatch_tokens": 64}, 64),
    ],
)
def test_a_resumed_run_can_change_the_kind_of_micro_batches(stored, given, tokens, tmp_path):
    config = by_name.build(TEXTS | stored | {"nproc": 1})
    (tmp_path / "config.toml").write_text(spelling.to_toml(config))
    assert resuming.load_to_resume(tmp_path, given, None).pipeline.microbatch_tokens == tokens


def test_the_number_and_the_size_of_micro_batches_exclude_each_other():
    with pytest.raises(ConfigError, match="give one of them"):
        parse_train_args(["--pipeline.microbatches=2", "--pipeline.microbatch-tokens=64"])


@pytest.mark.long_except("Llama*default")
@pytest.mark.parametrize(
    "option",
    ["--pipeline.microbatch-tokens=512", "--pipeline.microbatches=2"],
    ids=["default", "counted"],
)
@pytest.mark.parametrize(
    ("name", "changes"),
    [("LlamaForCausalLM", {}), ("MistralForCausalLM", {"sliding_window": 10})],
    ids=["Llama", "Mistral"],
)
def test_a_run_computes_no_padding_and_learns_the_same(name, changes, option, tmp_path):
    words = [*chats(tmp_path, UNEVEN, name, **changes), *IN_MEMORY, option]
    words += ["--train.batch=8", "--train.epochs=1"]
    with positions_counted() as positions:
        assert one_process.train(tmp_path / "run", words).how == "complete"
    blocks = transformers.AutoConfig.from_pretrained(tmp_path / "model").num_hidden_layers
    tokens = sum(UNEVEN) + len(UNEVEN)  # Each text gets an end token.
    assert tokens <= sum(positions) / blocks <= 1.1 * tokens
    assert_trains_like_transformers(tmp_path, words, steps=2)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["classifier", "seq2seq"])
def test_other_models_lose_their_padding_and_learn_the_same(kind, tmp_path):
    lengths = [3, 24, 5, 5, 12, 12, 13, 30]
    rows = [{"text": text(n, n), "label": saved.WORDS[k % 2]} for k, n in enumerate(lengths)]
    words = [f"--model.path={saved.encoder(tmp_path / 'model')}", "--data.label=label"]
    ending = "Intermediate"
    if kind == "seq2seq":
        rows = [{"question": text(n, n), "answer": text(32 - n, n)} for n in lengths]
        words = [f"--model.path={seq2seq_model(tmp_path / 't5', 'T5ForConditionalGeneration')}"]
        ending = "LayerFF"
    (tmp_path / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    words += [
        f"--data.path={tmp_path / 'rows.jsonl'}",
        f"--data.validation={tmp_path / 'rows.jsonl'}",
    ]
    words += [*IN_MEMORY, *one_process.RAW, "--train.batch=8", "--steps=2", "--link.rate=none"]
    found = []
    for number, options in enumerate(
        [[], ["--pipeline.microbatches=8"], ["--plan.forward=off", "--plan.backward=off"]]
    ):
        with positions_counted(ending) as positions:
            outcome = one_process.train(tmp_path / str(number), [*words, *options])
        assert outcome.how == "complete"
        found.append((sum(positions), one_process.summary_of(tmp_path / str(number))["val_loss"]))
    by_tokens, one_by_one, padded = found
    assert by_tokens[0] <= 1.1 * one_by_one[0] < 0.7 * padded[0]
    assert by_tokens[1] == pytest.approx(padded[1], abs=1e-5)


@pytest.mark.long_except("40-*")
@pytest.mark.parametrize(("above", "share"), [(80, 0), (40, 1 / 2), (10, 1)])
def test_only_the_blocks_that_exceed_the_limit_are_recomputed(above, share, tmp_path):
    words = [*chats(tmp_path, [79], num_hidden_layers=4), *IN_MEMORY, "--train.batch=1"]
    words += ["--steps=1", f"--train.recompute-above={above}"]
    with positions_counted() as positions:
        assert one_process.train(tmp_path / "run", words).how == "complete"
    assert sum(positions) == 4 * 80 * (1 + share)
    assert_trains_like_transformers(tmp_path, words, steps=1)


@pytest.mark.parametrize(("dtype", "error"), [(torch.float32, 1e-6), (torch.bfloat16, 2e-2)])
def test_an_adapter_gives_the_result_of_peft_and_keeps_no_float32_input(dtype, error):
    import peft

    from thinwire.models.lora import cast_small_matrices

    torch.manual_seed(0)
    settings = peft.LoraConfig(r=4, target_modules=["0"], init_lora_weights=False)
    expected = peft.get_peft_model(torch.nn.Sequential(torch.nn.Linear(32, 24)).to(dtype), settings)
    found = copy.deepcopy(expected)
    cast_small_matrices(found)
    x = torch.randn(2, 50, 32).to(dtype)
    kept = []
    with torch.autograd.graph.saved_tensors_hooks(lambda y: kept.append(y) or y, lambda y: y):
        outputs = [found(x)]
    assert {y.dtype for y in kept} == {dtype}
    outputs.append(expected(x))
    for output in outputs:
        output.float().square().mean().backward()
    pairs = zip(found.parameters(), expected.parameters(), strict=True)
    gradients = [(a.grad, b.grad) for a, b in pairs if a.requires_grad]
    assert [a.dtype for a, _ in gradients] == [torch.float32] * 2
    for a, b in (outputs, *gradients):
        assert (a - b).norm() <= error * b.norm()


@pytest.mark.parametrize("ranks", [2, 3])
def test_the_simulated_steps_hold_the_lengths_of_the_data_but_differ_as_real_ones_do(ranks):
    lengths = sorted(drawn(seed=0, count=64))
    microbatching = Microbatching(16, 16, 1, 256, ranks, ranks, packs=True)
    steps = microbatching.sample_steps(SampleLengths(lengths=tuple(lengths)))
    assert sum(map(sum, steps)) == sum(lengths)
    assert len(set(map(sum, steps))) == 4
    assert all(len(step) % ranks == 0 for step in steps)

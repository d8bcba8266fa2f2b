"""Local steps below transformers' Trainer and TRL's SFTTrainer, on two real processes.

One pair of processes trains all cases, since starting it takes longer than they do.
"""

import functools
import gc
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file

import thinwire as tw
from tests import forks
from tests.models import families

pytestmark = pytest.mark.long
ROWS = [{"input_ids": ids, "labels": ids} for ids in families.tokens(96)]
LENGTH = len(ROWS[0]["input_ids"])
SETTINGS = {
    "max_steps": 7,
    "per_device_train_batch_size": 2,
    "optim": "sgd",
    "learning_rate": 0.1,
    "lr_scheduler_type": "constant",
    "max_grad_norm": 0,
    "save_strategy": "no",
    "use_cpu": True,
    "disable_tqdm": True,
    "ddp_timeout": 30,
}
#: Each rank has its own state of this optimizer.
ADAM = {"optim": "adamw_torch", "learning_rate": 0.01, "gradient_accumulation_steps": 2}
QUIET = {
    "trainer": {"logging_steps": 1, "include_num_input_tokens_seen": "all"},
    "accumulation": {"gradient_accumulation_steps": 2, "ddp_find_unused_parameters": False},
    "static graph": {"ddp_static_graph": True},
    "stream": {},
    "sft": {"logging_steps": 1},
}
#: The event, its step on each rank, the flag that it sets, and the step at which all ranks stop.
STOPS = {
    "step": ("on_step_end", (2, 2), "should_training_stop", 2),
    "substep": ("on_substep_end", (2, 2), "should_training_stop", 2),
    "log": ("on_log", (4, 4), "should_training_stop", 4),
    "epoch": ("on_step_end", (2, 2), "should_epoch_stop", 2),
    "time limit": ("on_step_end", (1, 3), "should_training_stop", 3),
    "one rank": ("on_step_end", (None, 2), "should_training_stop", 4),
    "one rank at an exchange": ("on_step_end", (4, None), "should_training_stop", 4),
    "one rank at a log": ("on_log", (4, None), "should_training_stop", 4),
}
ROUNDS = {"plain": {}, "overlap": {"overlap": 1, "fragments": 2}}


def weights_of(model):
    return {name: p.detach().clone() for name, p in model.named_parameters()}


def callback(**events):
    from transformers import TrainerCallback

    return type("Callback", (TrainerCallback,), {k: staticmethod(f) for k, f in events.items()})()


def setting(event, steps, *flags):
    def set_flags(args, state, control, **_):
        if state.global_step == steps[args.process_index]:
            for flag in flags:
                setattr(control, flag, True)

    return callback(**{event: set_flags})


def trainer_of(folder, rows=ROWS, is_sft=False, **settings):
    import transformers

    model, settings = families.made("LlamaForCausalLM"), SETTINGS | settings
    if not is_sft:
        arguments = transformers.TrainingArguments(folder, **settings)
        return transformers.Trainer(model, arguments, None, rows, ROWS[:4])
    import datasets
    import tokenizers
    import trl

    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({"pad": 0, "end": 1}, "pad"))
    words = transformers.PreTrainedTokenizerFast(
        tokenizer_object=words, pad_token="pad", eos_token="end"
    )
    rows = datasets.Dataset.from_list([{"input_ids": row["input_ids"].tolist()} for row in rows])
    arguments = trl.SFTConfig(folder, bf16=False, **settings)
    return trl.SFTTrainer(model, arguments, train_dataset=rows, processing_class=words)


def trained(trainer, before=(), after=(), resumed=None, **options):
    """Train with exchanges every 4 steps, and return what a callback saw at each event."""
    seen = []

    def note(event, args, state, control, model, **_):
        group = dist.group.WORLD._get_sequence_number_for_group()  # counts its collectives
        counters = compressed.averages.peers.counters
        sent = counters.training.messages + counters.evaluation.messages
        seen.append((event, state.global_step, weights_of(model), (group, sent)))

    events = ("on_step_begin", "on_step_end", "on_evaluate", "on_epoch_end", "on_train_end")
    for one in (callback(**{event: functools.partial(note, event) for event in events}), *before):
        trainer.add_callback(one)
    compressed = tw.compress_trainer(trainer, "raw", **{"sync_every": 4} | options)
    for one in after:
        trainer.add_callback(one)
    gc.freeze()  # Trainer collects garbage, which takes longer than these runs
    trainer.train(resumed)
    compressed.averages.close()
    return {
        "weights": {(event, step): weights for event, step, weights, _ in seen},
        "calls": {(event, step): calls for event, step, _, calls in seen},
        "end": weights_of(trainer.model),
        "steps": trainer.state.global_step,
        "logs": [log for log in trainer.state.log_history if "loss" in log],
    }


def stream():
    import datasets

    rows = datasets.Dataset.from_list(ROWS[:40])
    return rows.to_iterable_dataset(num_shards=3).with_format("torch")


def stock_logs(trainer):
    trainer.train()
    return [log for log in trainer.state.log_history if "loss" in log]


def by_hand(**options):
    """Return the weights after 7 steps of a plain loop on the samples in their order."""
    model = families.made("LlamaForCausalLM")
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    local = tw.LocalSteps(model, 4, None, "raw", **options)
    for step in range(7):
        first = 4 * step + 2 * dist.get_rank()
        ids = torch.stack([row["input_ids"] for row in ROWS[first : first + 2]])
        model(ids, labels=ids).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        local.step(now=step == 6)
    local.close()
    return weights_of(model)


def train_unfrozen(every, step):
    """Return how far the last norm moves if it is unfrozen after a step, or before training."""
    trainer = trainer_of("out")
    weight = trainer.model.model.norm.weight.requires_grad_(False)
    start = weight.clone()

    def unfreeze(args, state, control, optimizer, **_):
        if state.global_step == step:
            optimizer.param_groups[0]["params"].append(weight.requires_grad_(True))

    trainer.add_callback(callback(on_step_end=unfreeze))
    tw.compress_trainer(trainer, sync_every=every)
    weight.requires_grad_(step is None)
    trainer.train()
    return weight.detach() - start


def train_all_cases(folder):
    found = {}
    for name, settings in QUIET.items():
        rows = stream() if name == "stream" else ROWS
        found[name] = trained(trainer_of("out", rows, name == "sft", **settings))
    for name in ("trainer", "sft"):  # without learning, local steps change no figure
        settings = QUIET[name] | {"is_sft": name == "sft", "learning_rate": 0.0}
        stock = stock_logs(trainer_of("out", **settings | {"logging_steps": 4}))
        found["logs", name] = trained(trainer_of("out", **settings))["logs"], stock
    for name, options in ROUNDS.items():
        found["loop", name] = trained(trainer_of("out", stream()), **options)["end"]
        found["hand", name] = by_hand(**options)
        for order in ("before", "after"):
            asks = setting("on_step_end", (3, 3), "should_save", "should_evaluate")
            trainer = trainer_of(f"{name}-{order}", **ADAM)
            found[name, order] = trained(trainer, **{order: [asks]}, **options)
        trainer = trainer_of("out", **ADAM)
        found[name, "resumed"] = trained(trainer, resumed=f"{name}-after/checkpoint-3", **options)
    for name, (event, steps, flag, _) in STOPS.items():
        settings = {"max_steps": -1, "num_train_epochs": 1, "gradient_accumulation_steps": 2}
        trainer = trainer_of("out", logging_steps=1, **settings)
        found["stop", name] = trained(trainer, after=[setting(event, steps, flag)])
    found["seconds"] = trained(trainer_of("out"), seconds=1e-6)
    found["partial"] = trained(
        trainer_of("out", ROWS[:20], max_steps=-1, gradient_accumulation_steps=2)
    )

    def call_trainer(args, state, control, **_):
        if state.global_step == 2:
            trainer.evaluate()
        if state.global_step == 5 and state.is_world_process_zero:
            trainer.save_model("saved")

    trainer = trainer_of("out")
    found["calls"] = trained(trainer, after=[callback(on_step_end=call_trainer)])
    for every in (4, None):
        settings = {"eval_strategy": "steps", "save_strategy": "steps", "eval_steps": 3}
        settings |= {"save_steps": 3, "load_best_model_at_end": True}
        own_disk = f"best-{every}-{dist.get_rank()}"
        trainer = trainer_of(own_disk, metric_for_best_model="epoch", **settings)
        trainer.args.greater_is_better = False
        trainer.compute_metrics = lambda _, trainer=trainer: {"epoch": trainer.state.epoch}
        found["best", every] = trained(trainer, sync_every=every)
    found["unfrozen before"] = train_unfrozen(None, None)
    found["unfrozen later"] = train_unfrozen(4, 2)
    with pytest.raises(ValueError, match=r"'model\.norm\.weight' was frozen when DDP wrapped"):
        train_unfrozen(None, 2)
    torch.save(found, folder / f"{dist.get_rank()}.pt")


@pytest.fixture(scope="module")
def folder(tmp_path_factory) -> Path:
    return tmp_path_factory.mktemp("trainer")


@pytest.fixture(scope="module")
def ranks(folder):
    forks.as_ranks(functools.partial(train_all_cases, folder), 2, folder)
    return [torch.load(folder / f"{rank}.pt") for rank in range(2)]


def assert_equal(*weights):
    for other in weights[1:]:
        torch.testing.assert_close(other, weights[0], rtol=0, atol=0)


def assert_averaged(ranks, case, event, step):
    assert_equal(*(rank[case]["weights"][event, step] for rank in ranks))


@pytest.mark.parametrize("case", QUIET)
def test_nothing_is_sent_between_exchanges(ranks, case):
    for calls in (rank[case]["calls"] for rank in ranks):
        assert calls["on_step_begin", 0] == calls["on_step_begin", 3] != calls["on_step_end", 4]
        assert calls["on_step_begin", 4] == calls["on_step_begin", 6]


@pytest.mark.parametrize("case", ["trainer", "sft"])
def test_logs_wait_for_an_exchange_and_cover_all_ranks(ranks, case):
    names = {"trainer": ["num_input_tokens_seen"], "sft": ["num_tokens", "entropy"]}[case]
    for ours, stock in (rank["logs", case] for rank in ranks):
        assert [log["step"] for log in ours] == [4, 7]
        assert ours[1][names[0]] == 7 * 4 * LENGTH
        for name in ("loss", *names):
            assert ours[0][name] == pytest.approx(stock[0][name], rel=1e-6)


@pytest.mark.parametrize("rounds", ROUNDS)
def test_a_trainer_on_a_stream_equals_a_plain_loop(ranks, rounds):
    for rank in ranks:
        torch.testing.assert_close(rank["loop", rounds], rank["hand", rounds])


def test_a_callback_added_before_sees_the_average_at_an_exchange(ranks):
    for step in (4, 7):
        assert_averaged(ranks, "trainer", "on_step_end", step)


@pytest.mark.parametrize("order", ["before", "after"])
@pytest.mark.parametrize("rounds", ROUNDS)
def test_a_callback_saves_and_evaluates_the_average(ranks, folder, rounds, order):
    saved = load_file(folder / f"{rounds}-{order}/checkpoint-3/model.safetensors")
    assert_equal(saved, *(rank[rounds, order]["weights"]["on_evaluate", 3] for rank in ranks))


@pytest.mark.parametrize("rounds", ROUNDS)
def test_a_run_resumes_within_a_round_to_the_bit(ranks, rounds):
    assert_equal(*(rank[rounds, run]["end"] for rank in ranks for run in ("after", "resumed")))


@pytest.mark.parametrize("case", STOPS)
def test_all_ranks_stop_at_one_step_with_the_average(ranks, case):
    step = STOPS[case][-1]
    assert [rank["stop", case]["steps"] for rank in ranks] == [step, step]
    assert_averaged(ranks, ("stop", case), "on_epoch_end", step)


@pytest.mark.parametrize("case", ["unfrozen before", "unfrozen later"])
def test_a_layer_that_is_unfrozen_after_compress_trainer_is_averaged(ranks, case):
    assert ranks[0][case].any()
    assert_equal(*(rank[case] for rank in ranks))


def test_rounds_end_by_time(ranks):
    assert_averaged(ranks, "seconds", "on_step_end", 1)


def test_epochs_that_end_within_a_round_end_with_the_average(ranks):
    for step in (3, 6, 9):
        assert_averaged(ranks, "partial", "on_step_end", step)


def test_a_callback_that_calls_evaluate_evaluates_the_average(ranks):
    assert_averaged(ranks, "calls", "on_evaluate", 2)


def test_save_model_on_one_rank_saves_the_last_average(ranks, folder):
    saved = load_file(folder / "saved/model.safetensors")
    assert_equal(saved, ranks[1]["calls"]["weights"]["on_step_end", 4])


@pytest.mark.parametrize("every", [4, None])
def test_all_ranks_end_with_the_best_model_without_a_shared_disk(ranks, folder, every):
    saved = load_file(folder / f"best-{every}-0/checkpoint-3/model.safetensors")
    assert_equal(saved, *(rank["best", every]["weights"]["on_train_end", 7] for rank in ranks))

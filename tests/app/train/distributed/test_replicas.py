"""Runs of several replicas: what they train on, what stays the same, and how they go on."""

from __future__ import annotations

import itertools
import json
import shutil
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file

from tests.app.pooled_runs import (
    TINIEST,
    TINY,
    Ending,
    assert_equal_runs,
    digests,
    loaded,
    records,
    run,
    saved,
    text_in,
)
from tests.distributed.pool import Pool
from tests.models import saved as saved_models
from thinwire.app.runs.checkpoint import checkpoint_part
from thinwire.app.train import rounds

TWO = ["--parallel.data=2", "--forward=delta(int4)"]
ALONE = [*TWO, "--parallel.sync-every=3"]


def summary_of(folder: Path) -> dict[str, Any]:
    found: dict[str, Any] = json.loads((folder / "summary.json").read_text())
    return found


def test_too_few_samples_for_each_replica_are_refused(pool: Pool, tmp_path: Path) -> None:
    options = [*TINY, "--data.path", text_in(tmp_path), *TWO, "--train.samples=7"]
    found = pool.run(run, options, str(tmp_path / "run"), world_size=4)
    assert found[0].how.startswith("replica 1: ")
    assert "3 samples" in found[0].how


@pytest.mark.long
def test_replicas_with_unequal_texts_have_the_loss_and_gradient_of_transformers(
    pool: Pool, tmp_path: Path
) -> None:
    base = saved_models.save(tmp_path / "base", num_hidden_layers=1)
    texts = ["red is warm", "one two three are old green cold new blue"]
    (tmp_path / "a.jsonl").write_text("\n".join(json.dumps({"text": text}) for text in texts))
    options = [
        *(f"--model.path={base}", f"--data.path={tmp_path}/a.jsonl", "--data.pack=false"),
        *("--data.validation=0", "--train.batch=2", "--steps=1", "--link.rate=none"),
        *("--parallel.data=2", "--gradients=raw", "--pipeline.microbatches=1"),
    ]
    assert pool.run(run, options, str(tmp_path / "run"))[0].how == "complete"
    step = records(tmp_path / "run")[0]

    model = transformers.LlamaForCausalLM.from_pretrained(base)
    texts = [f"{text} </s>" for text in texts]
    batch = saved_models.tokenizer()(texts, padding=True, return_tensors="pt")
    labels = batch.input_ids.masked_fill(batch.attention_mask == 0, -100)
    loss = model(batch.input_ids, labels=labels).loss
    norm = torch.nn.utils.get_total_norm(torch.autograd.grad(loss, [*model.parameters()]))
    assert (step["loss"], step["grad_norm"]) == pytest.approx((loss.item(), norm.item()), rel=1e-5)


@pytest.mark.long
@pytest.mark.parametrize("gradients", ["ef(int4:symmetric)", "powersgd:2"])
def test_replicas_end_with_the_same_weights(gradients: str, pool: Pool, tmp_path: Path) -> None:
    options = [*TINY, "--data.path", text_in(tmp_path), *TWO, f"--gradients={gradients}"]
    found = pool.run(run, options, str(tmp_path / "run"), world_size=4)
    assert {one.how for one in found} == {"complete"}, found[0]
    files = digests(tmp_path / "run", ("model", "optimizer"))
    for name in ("model.safetensors", "optimizer.safetensors"):
        assert files[f"rank-0/{name}"] == files[f"rank-2/{name}"]
        assert files[f"rank-1/{name}"] == files[f"rank-3/{name}"]
    summary = summary_of(tmp_path / "run")
    assert [one["replica"] for one in summary["links"]] == [0, 0, 1, 1]
    assert [(one["rank"], one["stages"]) for one in summary["exchanges"]] == [
        (0, [0]),
        (1, [1]),
        (2, [0]),
        (3, [1]),
    ]


@pytest.mark.long
def test_replicas_with_exact_gradients_learn_what_one_does(pool: Pool, tmp_path: Path) -> None:
    """The samples come in another order, so batches of all samples are compared."""
    whole = ["--train.batch=36", "--train.epochs=8", "--forward=raw", "--backward=raw"]
    options = [*TINIEST, "--data.path", text_in(tmp_path), *whole, "--gradients=raw"]
    one, two = tmp_path / "one", tmp_path / "two"
    pool.run(run, options, str(one), world_size=2)
    found = pool.run(run, [*options, "--parallel.data=2"], str(two), world_size=4)
    assert found[0].how == "complete", found[0]
    assert summary_of(one)["steps"] == summary_of(two)["steps"] == 8
    for a, b in zip(records(one), records(two), strict=True):
        for name in {"loss", "grad_norm", "val_loss_codec"} & a.keys():
            assert b[name] == pytest.approx(a[name], rel=1e-4), (a["step"], name)
        assert a.get("tokens") == b.get("tokens")
    assert summary_of(one)["val_loss"] == pytest.approx(summary_of(two)["val_loss"], rel=1e-4)


@pytest.mark.long
@pytest.mark.parametrize(
    "replicas",
    [
        [*ALONE, "--checkpoint.every=4"],  # Saves after steps 6, 9 and 12.
        [*TWO, "--gradients=liec(sign,every=3)", "--checkpoint.every=4"],
    ],
    ids=["alone", "liec"],
)
def test_replicas_that_differ_stop_and_go_on_together(
    replicas: list[str], pool: Pool, tmp_path: Path
) -> None:
    options = [*TINY, "--data.path", text_in(tmp_path), *replicas]
    whole, cut = str(tmp_path / "whole"), str(tmp_path / "cut")
    found = pool.run(run, options, whole, world_size=4)
    assert {one.how for one in found} == {"complete"}, found[0]
    found = pool.run(run, options, cut, ending=Ending(stop_at=4), world_size=4)
    assert {(one.how, one.step) for one in found} == {("stopped", 6)}  # they are the same then
    found = pool.run(run, [], cut, resumed=True, ending=Ending(crash_after=2), world_size=4)
    assert {one.how for one in found} == {"crashed"}
    found = pool.run(run, [], cut, resumed=True, world_size=4)
    assert {one.how for one in found} == {"complete"}, found[0]
    assert_equal_runs(Path(whole), Path(cut))
    files = digests(Path(cut), ("model",))
    assert files["rank-0/model.safetensors"] == files["rank-2/model.safetensors"]


@pytest.mark.long
@pytest.mark.parametrize("gradients", ["powergossip:ring", "choco(int4)"])
def test_a_stop_does_not_change_what_gossip_learns(gradients, pool: Pool, tmp_path: Path) -> None:
    options = [*TINY, "--data.path", text_in(tmp_path), *TWO, f"--gradients={gradients}"]
    whole, cut = tmp_path / "whole", tmp_path / "cut"
    pool.run(run, options, str(whole), world_size=2)
    found = pool.run(run, options, str(cut), ending=Ending(stop_at=3), world_size=2)
    assert {one.how for one in found} == {"stopped"}
    assert len(set(digests(cut, ("model",)).values())) == 1  # the mean, for eval and export
    pool.run(run, [], str(cut), resumed=True, world_size=2)
    assert digests(cut, ("model", "optimizer")) == digests(whole, ("model", "optimizer"))


@pytest.mark.long
def test_a_validation_between_two_exchanges_waits_for_the_next(pool: Pool, tmp_path: Path) -> None:
    folder = tmp_path / "run"
    options = [*TINY, "--data.path", text_in(tmp_path), *TWO, "--gradients=local(every=3)"]
    options += ["--train.eval-steps=4", "--train.steps=14"]
    found = pool.run(run, options, str(folder), world_size=4)
    assert {one.how for one in found} == {"complete"}, found[0]
    lines = map(json.loads, (folder / "metrics.jsonl").read_text().splitlines())
    steps = [line["step"] for line in lines if "val_loss_codec" in line]
    assert [step for step in steps if step < 14] == [6, 9, 12]


def unequal(rank: int, world_size: int, *args: Any, **options: Any) -> Any:
    """A run in which a step takes 1 s on the first replica and 4 s on the second."""
    ticks = itertools.count(step=1.0 if rank < world_size // 2 else 4.0)
    with mock.patch.object(rounds, "time", mock.Mock(monotonic=ticks.__next__)):
        return run(rank, world_size, *args, **options)


@pytest.mark.long
@pytest.mark.parametrize(
    ("more", "world_size", "steps"),
    [
        (["--parallel.sync-seconds=12"], 4, [36, 9]),
        (["--parallel.sync-seconds=auto"], 2, [36, 18]),
        (["--parallel.sync-seconds=12", "--parallel.overlap=4"], 2, [36, 12]),
    ],
)
def test_a_slow_replica_leaves_out_steps(more, world_size, steps, pool, tmp_path) -> None:
    options = [*TINY, "--data.path", text_in(tmp_path), *TWO, "--parallel.sync-every=12", *more]
    folder = tmp_path / "run"
    found = pool.run(unequal, [*options, "--steps=36"], str(folder), world_size=world_size)
    assert {one.how for one in found} == {"complete"}, found[0]
    assert summary_of(folder)["replica_steps"] == steps
    assert len(set(digests(folder, ("model",)).values())) == world_size // 2
    longer = ["--steps=100"], str(folder)
    found = pool.run(unequal, *longer, resumed=True, ending=Ending(2), world_size=world_size)
    assert len({(one.how, one.step) for one in found}) == 1
    assert found[0].how == "stopped"
    found = pool.run(
        unequal, [], str(folder), resumed=True, ending=Ending(2), world_size=world_size
    )
    assert {one.how for one in found} == {"stopped"}


@pytest.mark.long
def test_fragments_go_on_after_a_stop_to_the_bit(pool: Pool, tmp_path: Path) -> None:
    options = [*TINY, "--data.path", text_in(tmp_path), *TWO, "--gradients=sparseloco"]
    options += ["--parallel.sync-every=4", "--parallel.fragments=2"]
    whole, cut = tmp_path / "whole", tmp_path / "cut"
    pool.run(run, options, str(whole), world_size=2)
    pool.run(run, options, str(cut), ending=Ending(stop_at=4), world_size=2)
    pool.run(run, [], str(cut), resumed=True, world_size=2)
    assert digests(cut, ("model", "exchange")) == digests(whole, ("model", "exchange"))


@pytest.mark.long
def test_exchanges_beside_the_steps_go_on_after_a_stop(pool: Pool, tmp_path: Path) -> None:
    beside = ["--parallel.data=2", "--parallel.sync-every=3", "--parallel.overlap=1"]
    options = [*TINY, "--data.path", text_in(tmp_path), *beside, "--gradients=sparseloco"]
    whole, cut = tmp_path / "whole", tmp_path / "cut"
    found = pool.run(run, [*options, "--checkpoint.every=6"], str(whole), world_size=2)
    assert {one.how for one in found} == {"complete"}, found[0]
    options.append("--checkpoint.every=3")  # while an exchange goes on
    found = pool.run(run, options, str(cut), ending=Ending(stop_at=4), world_size=2)
    assert {(one.how, one.step) for one in found} == {("stopped", 7)}  # told by the next exchange
    found = pool.run(run, [], str(cut), resumed=True, ending=Ending(crash_after=1), world_size=2)
    found = pool.run(run, [], str(cut), resumed=True, world_size=2)
    assert {one.how for one in found} == {"complete"}, found[0]
    assert "differ" not in found[0].shown
    assert_equal_runs(whole, cut, "exchanges")  # of which more or less has been sent by then
    lines = [*map(json.loads, (cut / "metrics.jsonl").read_text().splitlines())]
    assert sum(one["timers_ms"]["hidden"] for one in lines if "timers_ms" in one) > 0


CHANGES = {
    "fewer": (
        2,
        ["--parallel.data=1"],
        "2 stages on 4 processes, and now has 2 stages on 2 processes",
    ),
    "more": (6, ["--parallel.data=3", "--nproc=6"], "now has 2 stages on 6 processes"),
    "of one stage": (
        3,
        ["--parallel.data=3", "--parallel.pipeline=1"],
        "now has 1 stage on 3 processes, in 3 replicas instead of 2",
    ),
    "other gradients": (4, ["--gradients=int8"], "exchange between replicas has changed"),
    "by themselves": (4, ["--parallel.sync-every=2"], "exchange between replicas has changed"),
}


@pytest.mark.long_except("fewer")
@pytest.mark.parametrize("case", CHANGES)
def test_a_run_goes_on_with_other_replicas(case: str, pool: Pool, tmp_path: Path) -> None:
    world_size, words, line = CHANGES[case]
    folder = tmp_path / "run"
    options = [*TINY, "--data.path", text_in(tmp_path), *TWO, "--train.batch=12"]
    pool.run(run, options, str(folder), ending=Ending(stop_at=4), world_size=4)
    found = pool.run(run, words, str(folder), resumed=True, world_size=world_size)
    assert found[0].how == "complete", found[0]
    assert line in found[0].shown


@pytest.mark.long
def test_gradients_are_averaged_where_replicas_had_trained_by_themselves(
    pool: Pool, tmp_path: Path
) -> None:
    """Their optimizers differ: all go on with those of the first replica."""
    folder = tmp_path / "run"
    options = [*TINY, "--data.path", text_in(tmp_path), *ALONE]
    pool.run(run, options, str(folder), ending=Ending(stop_at=4), world_size=4)
    before = saved(folder)
    words = ["--parallel.sync-every=none"]
    begun = pool.run(loaded, words, str(folder), world_size=4)
    assert begun[0][0] == begun[2][0]
    assert begun[1][0] == begun[3][0]
    assert before.keys() == begun[0][0].keys() | begun[1][0].keys()
    found = pool.run(run, words, str(folder), resumed=True, world_size=4)
    assert found[0].how == "complete", found[0]
    files = digests(folder, ("optimizer",))
    assert files["rank-1/optimizer.safetensors"] == files["rank-3/optimizer.safetensors"]


@pytest.mark.long
def test_exchanges_fall_on_the_same_steps_after_a_run_went_on_in_another_way(
    pool: Pool, tmp_path: Path
) -> None:
    folder = tmp_path / "run"
    options = [*TINY, "--data.path", text_in(tmp_path), *TWO, "--train.epochs=4"]
    pool.run(run, options, str(folder), ending=Ending(stop_at=4), world_size=4)
    words = ["--parallel.sync-every=3", "--checkpoint.every=6"]
    crashed = Ending(crash_after=3)  # after step 7
    pool.run(run, words, str(folder), resumed=True, ending=crashed, world_size=4)
    begun = pool.run(loaded, ["--parallel.sync-every=none"], str(folder), world_size=4)
    assert "goes on after step 6" in begun[0][1]
    assert "weights differ" not in begun[0][1]  # it was saved after an exchange
    assert begun[0][0] == begun[2][0]


@pytest.mark.long
def test_replicas_whose_weights_differ_take_those_of_the_first(pool: Pool, tmp_path: Path) -> None:
    folder = tmp_path / "run"
    options = [*TINY, "--data.path", text_in(tmp_path), *TWO]
    pool.run(run, options, str(folder), ending=Ending(stop_at=4), world_size=4)
    changed = pool.run(moved, str(folder / "rank-2"), world_size=1)
    assert changed == [True]
    begun = pool.run(loaded, [], str(folder), world_size=4)
    assert "the replicas' weights differ: all go on with those of the first one" in begun[0][1]
    assert begun[0][0] == begun[2][0]


def moved(rank: int, world_size: int, folder: str) -> bool:
    """Write a rank's newest part once more, with another weight."""
    part = list(checkpoint_part.iter_shards(Path(folder)))[-1]
    values = {k: v for k, v in part.manifest.items() if k not in ("files", "format", "step")}

    def fill(target: Path) -> dict[str, Any]:
        for file in part.folder.iterdir():
            if file.name != checkpoint_part.MANIFEST:
                shutil.copy(file, target / file.name)
        tensors = load_file(target / "model.safetensors")
        next(iter(tensors.values())).view(-1)[0] += 1
        save_file(tensors, target / "model.safetensors")
        return values

    checkpoint_part.begin_write(Path(folder), part.manifest["step"], fill)()
    return True


@pytest.mark.long
def test_frozen_replicas_remember_the_samples_of_their_own_shard(
    pool: Pool, tmp_path: Path
) -> None:
    hits = {}
    for shards in ("fixed", "shuffled"):
        folder = tmp_path / shards
        options = [*TINY, "--data.path", text_in(tmp_path), *TWO, f"--parallel.shards={shards}"]
        pool.run(run, [*options, "--train.epochs=6"], str(folder), world_size=4)
        links = summary_of(folder)["links"]
        hits[shards] = min(link["hit_rate"] for link in links if link["direction"] == "forward")
    assert hits["fixed"] > 0.8
    assert hits["shuffled"] < hits["fixed"] - 0.1


@pytest.mark.long
def test_what_replicas_keep_is_in_the_checkpoint(pool: Pool, tmp_path: Path) -> None:
    options = [*TINY, "--data.path", text_in(tmp_path), *TWO, "--gradients=ef(int4:symmetric)"]
    pool.run(run, options, str(tmp_path / "run"), world_size=4)
    (state,) = sorted((tmp_path / "run" / "rank-3").glob("step-*/exchange.safetensors"))
    residuals = [name for name in load_file(state) if name.startswith("worker.")]
    assert residuals

"""Models that are cut after named blocks."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from tests.app.pooled_runs import TINY, results, run, text_in
from tests.app.train_line import read_arguments
from tests.distributed.pool import Pool
from tests.models import saved
from tests.models.families import tokens
from thinwire.app.config.config import Config, ConfigError
from thinwire.app.planning.resolve import consistency
from thinwire.app.tasks import cuts
from thinwire.app.tasks.pretrained.model import Pretrained


def resolved(*words: str) -> Config:
    return consistency.complete_config(read_arguments(["--model.layers=6", *words]))


def test_a_cut_is_where_it_was_named_and_makes_as_many_stages_and_processes() -> None:
    config = resolved("--pipeline.cuts=1, 4")
    assert (config.nproc, config.num_stages) == (3, 3)
    stops = cuts.stage_ends(config, 6)
    assert [cuts.stage_blocks(stops, stage) for stage in range(3)] == [
        range(1),
        range(1, 4),
        range(4, 6),
    ]


@pytest.mark.parametrize(
    ("words", "says"),
    [
        (["--pipeline.cuts=6"], "has 6 blocks, so nothing is left after number 6; cut before it"),
        (["--pipeline.cuts=0"], "0 is not after the previous cut; count blocks from the first"),
        (["--pipeline.cuts=3,3"], "3 is not after the previous cut"),
        (["--pipeline.cuts=3,"], "'' is not a block count; write 3,5"),
        (["--pipeline.cuts=-1"], "'-1' is not a block count"),
        (["--pipeline.cuts=3", "--pipeline.stages=3"], "makes 2 stages, but pipeline.stages is 3"),
        (["--pipeline.cuts=3", "--nproc=4"], "2 stages by pipeline.cuts on 4 processes"),
    ],
)
def test_a_cut_that_cannot_be_is_one_line(words: list[str], says: str) -> None:
    with pytest.raises(ConfigError) as caught:
        resolved(*words)
    assert says in str(caught.value)
    assert "\n" not in str(caught.value)


@pytest.mark.long
def test_where_a_model_is_cut_changes_no_loss(pool: Pool, tmp_path: Path) -> None:
    exact = [*TINY, "--model.layers=4", "--forward=raw", "--backward=raw"]
    options = [*exact, "--data.path", text_in(tmp_path)]
    for name, more in (("even", []), ("uneven", ["--pipeline.cuts=3"])):
        found = pool.run(run, [*options, *more], str(tmp_path / name), world_size=2)
        assert found[0].how == "complete", found[0].how
    even, uneven = (results(tmp_path / name) for name in ("even", "uneven"))
    assert uneven["val_loss"] == pytest.approx(even["val_loss"], abs=1e-6)


def test_a_pretrained_model_is_cut_there_too(tmp_path: Path) -> None:
    model = saved.save(tmp_path / "model")
    config = read_arguments([f"--model.path={model}", "--pipeline.cuts=1", "--pipeline.stages=2"])
    stages = Pretrained(config, 8, []).build_stages([0, 1])
    x = tokens(2)
    with torch.no_grad():
        for stage in stages:
            x = stage.eval()(x)
    names = [{n.split(".")[2] for n in s.named_tensors() if ".layers." in n} for s in stages]
    assert [len(blocks) for blocks in names] == [1, len(set.union(*names)) - 1]
    with pytest.raises(ConfigError, match="nothing is left after number 9"):
        Pretrained(
            read_arguments([f"--model.path={model}", "--pipeline.cuts=9", "--pipeline.stages=2"]),
            8,
            [],
        )

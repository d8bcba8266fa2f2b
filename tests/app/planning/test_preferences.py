"""The planner counts the reference's pass and its bits, and takes a pair as one sample."""

import json
from dataclasses import replace

import pytest

from tests import forks
from tests.app.planning.test_simulated_costs import BLOCK, OFF, WORK
from tests.app.tasks.pretrained.finetuning import chat, prepare, summary_of, write_rows
from tests.models import saved
from thinwire.app.planning.arrange.balancing import Balancer
from thinwire.app.planning.arrange.candidates import Constraints
from thinwire.app.planning.arrange.sites import from_uploads
from thinwire.app.planning.estimate.work import BlockTiming, PlanCosts
from thinwire.app.tasks.base import SideTensor

FROZEN = BLOCK._replace(has_gradients=False)
TWO_PASSES = replace(
    WORK,
    blocks=[FROZEN, BLOCK, BLOCK],
    forward_passes=2,
    side_tensor=SideTensor("the rest", lambda forward: "bf16"),
)
WORDS = ["base", "pairs.jsonl", "--dpo", "--data.validation=pairs.jsonl", "--train.examples=0"]
WORDS.append("--data.long-texts=truncate")  # Some pairs are longer than the model takes.


@pytest.mark.parametrize(("plan", "added"), [(("raw", "raw"), 2), (OFF, 4)])
def test_the_side_tensor_only_travels_forward_behind_a_trained_block(plan, added):
    plain = PlanCosts(replace(TWO_PASSES, side_tensor=None))
    costs = PlanCosts(TWO_PASSES)
    for cut, nbytes in (1, 0), (2, added * 3 * 64 * 32):
        edge = costs.build_edge_cost(plan, cut, rows=3, first=True)
        without = plain.build_edge_cost(plan, cut, rows=3, first=True)
        assert edge.forward.nbytes == pytest.approx(without.forward.nbytes + nbytes)
    assert edge.backward.nbytes == without.backward.nbytes


def test_frozen_blocks_run_twice_beside_trained_ones_and_only_one_pass_is_recomputed():
    once = BlockTiming((0, 0), (1, 0))
    twice = BlockTiming((0, 0), (2, 1))
    sites = from_uploads(["a"], [1e9], 0.0).replace_all(times=[once, twice, twice])
    balancer = Balancer(TWO_PASSES, sites, Constraints())
    assert balancer.estimate_pass_times(0, 1, range(1), 0.0).forward == 1
    whole = balancer.estimate_pass_times(0, 1, range(3), 1.0)
    assert (whole.forward, whole.backward) == (6, 2 + 3)


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    folder = tmp_path_factory.mktemp("preferences")
    prepare(folder, hidden_size=256, max_position_embeddings=256)
    write_pairs(folder / "pairs.jsonl")
    return folder


def write_pairs(path):
    texts = saved.texts(40)
    rows = []
    for k in range(16):
        prompt, chosen = chat(" ".join(texts[k : k + 4]), " ".join(texts[k + 4 : k + 8]))
        _, rejected = chat("", " ".join(texts[k + 8 : k + 11]))
        rows.append({"prompt": [prompt], "chosen": [chosen], "rejected": [rejected]})
    write_rows(path, rows)


@pytest.mark.long
def test_a_pipeline_sends_the_planned_bytes(home):
    words = [*WORDS, "--train.epochs=3", "--train.batch=8"]
    machines = ["--cards=2x T4", "--upload=100kbit", "--parallel.pipeline=2"]
    plan = json.loads(forks.done("plan", *words, *machines, "--json", cwd=home).stdout)
    settings = plan["best"]["settings"]
    schemes = [f"--forward={settings['forward']}", f"--backward={settings['backward']}"]
    words.append("--model.dtype=float32")  # A CPU may choose bfloat16, where more steps send zeros.
    out = forks.done("finetune", *words, *schemes, "--nproc=2", "--out=run", cwd=home).stdout
    summary = summary_of(home / "run")
    assert summary["steps"] == plan["steps"]
    sent = sum(link["payload_bytes"] for link in summary["links"])
    # The difference is zero in the first of six steps, and then takes a quarter of all bytes.
    assert 1e9 * plan["best"]["gigabytes"] == pytest.approx(sent, rel=0.1)
    # Two of three visits find their sample cached, though the difference never is.
    assert summary["links"][0]["hit_rate"] == pytest.approx(2 / 3)
    assert "no room to cache" not in out
    assert "16 pairs to train" in out


@pytest.mark.long
def test_a_frozen_stage_is_skipped_after_the_first_epoch(home):
    words = [*WORDS, "--train.epochs=2", "--train.frozen=1", "--pipeline.cuts=1", "--nproc=2"]
    out = forks.done("finetune", *words, "--out=frozen", cwd=home).stdout
    forward = summary_of(home / "frozen")["links"][0]
    assert forward["hit_rate"] == 0.5
    assert forward["rested"]
    assert not forward["side_values"]
    assert "difference" not in out

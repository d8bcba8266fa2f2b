"""What a release of torch can break: the suite ``torch`` runs these in the plain install."""

from __future__ import annotations

import dataclasses
import os
import re
import subprocess
import sys

import pytest
import torch

from tests.app.cli import test_plan
from tests.app.launch import test_script_contract, test_scripts
from tests.app.pooled_runs import TINY, text_in
from tests.app.train.distributed import test_automatic
from tests.blocks import ROOT
from tests.distributed import (
    test_coding_threads,
    test_data_parallel,
    test_fast_edges,
    test_frozen,
    test_fsdp_groups,
    test_losses,
    test_own_pipelines,
    test_replica_states,
    test_sharded_meshes,
)
from tests.distributed.drawn_replicas.cases import draw_case
from tests.distributed.drawn_replicas.checks import check_seed
from tests.distributed.drawn_replicas.suite import SEEDS
from tests.distributed.pool import Pool
from tests.distributed.setup import Case, merged, run
from tests.pipeline import test_engine
from tests.ports import reserve_port
from thinwire.app.runs.metrics import read_metrics
from thinwire.pipeline.engine import SCHEDULES, SINGLE, TESTED_TORCH

pytestmark = pytest.mark.timeout(300)

cluster = test_scripts.cluster
unknown_release = test_engine.unknown_release

test_the_trial_of_the_engine = test_engine.test_a_later_release_with_the_same_engine_is_taken
test_the_trial_of_the_backend = test_engine.test_the_backend_passes_its_trial
test_a_script = test_script_contract.test_a_module_finds_what_it_finds_under_torchrun
test_a_script_with_fsdp2 = test_scripts.test_fsdp2_ends_with_the_weights_of_torchrun
test_a_mean_loss = test_losses.test_a_mean_loss_has_the_gradients_of_torchs_own_pipeline
test_a_frozen_stage = test_frozen.test_what_torch_hands_to_a_frozen_stage_is_taken_at_each_visit
test_the_hook_of_ddp = test_data_parallel.test_without_loss_the_hook_is_torch_s_ddp
test_fsdp2 = test_data_parallel.test_fsdp2_without_loss_is_fsdp2
test_fsdp2_in_few_bits = test_data_parallel.test_fsdp2_takes_few_bits
test_fsdp2_with_two_dtypes = test_fsdp_groups.test_gradients_of_two_dtypes_are_not_lost
test_fsdp2_with_experts = test_fsdp_groups.test_experts_on_another_mesh_are_compressed
test_replica_checkpoints = test_replica_states.test_a_distributed_checkpoint_resumes_to_the_bit
test_hsdp = test_sharded_meshes.test_replicas_get_the_same_gradients_in_few_bits
test_hsdp_with_a_factor = test_sharded_meshes.test_hsdp_divides_by_the_given_factor
test_sharded_clipping = test_sharded_meshes.test_sharded_stages_are_clipped_as_one_process
test_the_one_line = test_own_pipelines.test_raw_links_change_nothing_under_a_schedule
test_the_one_line_and_more = test_own_pipelines.test_raw_links_change_nothing_with_a_feature
test_its_threads = test_coding_threads.test_threads_do_all_the_coding_and_change_no_bit
test_its_fast_edges = test_fast_edges.test_edges_that_are_off_or_raw_change_nothing
test_its_checkpoint = test_own_pipelines.test_a_distributed_checkpoint_resumes_to_the_bit
test_its_start = test_own_pipelines.test_torch_starts_on_the_host_if_gloo_has_to_carry_its_messages
test_auto = test_automatic.test_a_rank_of_two_stages_changes_its_plan_too
test_doctor_and_plan = test_plan.test_what_doctor_has_measured_counts_for_the_model_too


OWN_GROUPS = """
os.environ["TORCH_FR_BUFFER_SIZE"] = "2000"  # as torchtitan does
dist.init_process_group("gloo")
mesh = dist.init_device_mesh("cpu", (2, 1), mesh_dim_names=("data", "tensor"))
for group in (None, dist.new_group([0, 1], backend="gloo"), mesh.get_group("data")):
    x = torch.tensor([rank + 1.0])
    dist.all_reduce(x, group=group)
    assert x == 3
    y = torch.zeros(1)
    sending = dist.P2POp(dist.isend, x + rank, 1 - rank, group)
    for work in dist.batch_isend_irecv([sending, dist.P2POp(dist.irecv, y, 1 - rank, group)]):
        work.wait()
    assert y == 4 - rank
    both = torch.zeros(2)
    dist.all_gather_into_tensor(both, y, group)
    dist.all_to_all_single(both, both + rank, group=group)
    dist.reduce_scatter_tensor(y, both, group=group)
    assert y == 7 + 2 * rank
    gathered = None if rank else [None, None]
    dist.gather_object(rank, gathered, 0, group)
    assert rank or gathered == [0, 1]
if hasattr(dist, "gather_single"):
    dist.set_timeout(datetime.timedelta(seconds=100))
    dist.gather_single(y, None if rank else both)
    assert rank or both.tolist() == [7, 9]
step(DDP(net, process_group=group), torch.optim.SGD(net.parameters(), 0.1))
dist.destroy_process_group(dist.new_subgroups(1)[0])
dist.destroy_process_group()
Path("done").touch()
"""


@pytest.mark.skipif(bool(os.environ.get("TORCH")), reason="TORCH asks for another release")
def test_pip_has_installed_the_newest_torch_that_the_readme_names() -> None:
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    assert re.findall(r"torch (\d+\.\d+) to (\d+\.\d+)", readme) == [TESTED_TORCH]
    newest = (ROOT / "requirements/newest-torch.txt").read_text().strip().removeprefix("torch==")
    assert newest.startswith(f"{TESTED_TORCH[1]}.")
    assert torch.__version__ >= newest, "does a constraint cap pip's torch here?"


def test_torchs_own_operations_cross_an_encrypted_link(cluster) -> None:
    words = ["--train.steps=2", "--arrange=none", "--forward=off", "--backward=off"]
    cluster.completes(cluster.train(*words), cluster.join())
    assert len(cluster.losses()) == 2


def test_a_script_makes_groups_of_its_own(cluster, tmp_path) -> None:
    cluster.completes(*test_script_contract.launched(cluster, OWN_GROUPS))
    assert len([*tmp_path.glob("*/done")]) == 2


@pytest.mark.parametrize("schedule", SCHEDULES)
def test_a_schedule_trains_as_on_torchs_own_stages(pool: Pool, schedule: str) -> None:
    case = Case(schedule, 2 if schedule in SINGLE else 4, steps=3)
    stock = pool.run(run, dataclasses.replace(case, transport="stock"), world_size=2)
    exact = pool.run(run, case, world_size=2)
    coded = pool.run(run, dataclasses.replace(case, forward="int8", backward="int8"), world_size=2)
    assert merged(exact) == merged(stock)
    assert coded[0].losses == pytest.approx(exact[0].losses, rel=1e-2)
    assert coded[0].losses != exact[0].losses


@pytest.mark.parametrize("seed", SEEDS[:12])
def test_a_drawn_data_parallel_run_holds(pool: Pool, seed: int) -> None:
    if draw_case(seed).wrapper == "trainer":
        pytest.importorskip("transformers")  # The install for TORCH=... has none.
    check_seed(pool, seed)


@pytest.mark.parametrize("starts_here", [True, False])
def test_a_machine_with_the_pinned_release_is_in_the_same_run(starts_here, tmp_path) -> None:
    pinned = ROOT / ".venv" / "bin" / "python"
    if not pinned.exists():
        pytest.skip("make test sets up the environment with the pinned release")
    address = f"127.0.0.1:{reserve_port()}"
    words = [*TINY, f"--data.path={text_in(tmp_path)}", "--train.epochs=1", "--out=run"]
    commands = ["start", *words, f"--address={address}", "--link.interface=lo"], ["join", address]
    environment = os.environ | {
        "THINWIRE_KEY": "k7qzt2mwb5xhd3rfy6cnp4ja",
        "PYTHONPATH": str(ROOT / "src"),
    }
    pythons = [sys.executable, pinned][:: 1 if starts_here else -1]
    machines = [
        subprocess.Popen([python, "-m", "thinwire", *command], cwd=tmp_path, env=environment)
        for python, command in zip(pythons, commands, strict=True)
    ]
    try:
        assert [machine.wait(200) for machine in machines] == [0, 0]
    finally:
        for machine in machines:
            machine.kill()
    losses = [record["loss"] for record in read_metrics(tmp_path / "run") if "loss" in record]
    assert losses[-1] < losses[0]

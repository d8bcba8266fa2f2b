"""The examples run as they stand."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
import torch
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from tests.forks import as_ranks, script
from tests.models import saved

FINETUNE = Path(__file__).parents[1] / "examples" / "finetune.py"


def example(out: Path, ranks: int, name: str, *words: str) -> list[str]:
    """What the first rank of an example prints."""
    run = script(str(FINETUNE.with_name(name)), *words)
    return as_ranks(run, ranks, out).splitlines()


def losses(out: Path, folder: Path) -> list[str]:
    shown = example(out, 2, "finetune.py", "--out", str(folder), "--epochs", "3")
    return [line for line in shown if line.startswith("step ")]


@pytest.mark.long
@pytest.mark.timeout(300)
def test_the_fine_tuning_example_goes_on_as_if_it_had_not_stopped(tmp_path: Path) -> None:
    whole = losses(tmp_path, tmp_path / "whole")
    assert len(whole) == 12
    shutil.copytree(tmp_path / "whole", tmp_path / "cut")
    for rank in range(2):  # as if it had been killed after step 10
        (tmp_path / "cut" / f"rank-{rank}" / "last").write_text("10")
        shutil.rmtree(tmp_path / "cut" / f"rank-{rank}" / "step-12")
    assert losses(tmp_path, tmp_path / "cut") == whole[10:]


def test_the_example_of_a_trainable_boundary_sends_a_quarter(tmp_path: Path) -> None:
    shown = example(tmp_path, 1, "narrow_boundary.py", "--steps", "2")
    sent = [float(line.split()[-3]) for line in shown]
    assert len(sent) == 4
    assert sent[2] == pytest.approx(sent[0] / 4, rel=0.02)
    assert sent[3] == pytest.approx(sent[1] / 4, rel=0.05)


@pytest.mark.long
def test_the_example_of_replicas_ends_with_equal_weights(tmp_path: Path) -> None:
    *epochs, last = example(tmp_path, 4, "replicas.py", "--epochs", "2")
    assert len(epochs) == 2
    assert last.startswith("equal weights in all replicas: True; 4.")


def read_weights(checkpoint: Path) -> torch.Tensor:
    """Return all weights of a distributed checkpoint, as the integers that have their bits."""
    file = checkpoint.with_suffix(".pt")
    dcp_to_torch_save(checkpoint, file)
    weights = torch.load(file)["model"]
    return torch.cat([weights[name].flatten() for name in sorted(weights)]).view(torch.int32)


@pytest.mark.long
@pytest.mark.timeout(300)
def test_two_sites_learn_and_resume_within_a_round_as_if_unbroken(tmp_path: Path) -> None:
    words = ["diloco.py", "--steps=70", "--sync-every=10", "--save-every=15"]
    *whole, traffic = example(tmp_path, 4, *words, "--out=whole")
    # The targets have a variance of 1, which is the loss of a model that has learned nothing.
    assert float(whole[-1].split()[-1]) < 0.75 < float(whole[0].split()[-1])
    # In each of seven rounds, both sites send 4 bits a parameter, and some scales and headers.
    least = 7 * 2 * (33 * 256 + 257 * 16) / 2
    assert least < int(traffic.split()[0].replace(",", "")) < 1.25 * least
    weights = read_weights(tmp_path / "whole/site-0/70")
    assert torch.equal(read_weights(tmp_path / "whole/site-1/70"), weights)

    # The second site has failed while it saved step 60, so both must go back to step 45.
    shutil.copytree(tmp_path / "whole", tmp_path / "cut", ignore=shutil.ignore_patterns("70*"))
    (tmp_path / "cut/site-1/60/.metadata").unlink()
    assert not torch.equal(*(read_weights(tmp_path / f"cut/site-{k}/45") for k in range(2)))
    *resumed, _ = example(tmp_path, 4, *words, "--out=cut")
    assert resumed == whole[3:]
    for site in range(2):
        assert torch.equal(read_weights(tmp_path / f"cut/site-{site}/70"), weights)


@pytest.mark.parametrize(
    ("name", "bits"), [("accelerated", 4.61), ("trainer", 4.23)], ids=["Accelerate", "Trainer"]
)
@pytest.mark.long
def test_other_libraries_loops_average_in_four_bits(tmp_path: Path, name: str, bits: float) -> None:
    last = example(tmp_path, 2, f"{name}.py")[-1]
    assert last.endswith(f"{bits:.2f} bits a value between replicas")


@pytest.mark.long
def test_a_pretrained_model_is_tuned_by_a_short_loop(tmp_path: Path) -> None:
    assert len(FINETUNE.with_name("pretrained.py").read_text().splitlines()) < 60
    (tmp_path / "text.txt").write_text(" ".join(saved.texts(120)))
    words = [saved.save(tmp_path / "model"), "text.txt", "--length", "16", "--steps", "30"]
    shown = example(tmp_path, 2, "pretrained.py", *words)
    losses = [float(line.split()[-1]) for line in shown]
    assert len(losses) == 30
    assert losses[-1] < losses[0]


@pytest.mark.long
def test_the_recommender_learns_from_a_fifth_of_the_bytes(tmp_path: Path) -> None:
    words = ["--epochs=1", "--steps=40", "--adapt", "--json"]
    figures = json.loads(example(tmp_path, 2, "recommender.py", *words)[-1])
    assert figures["auc"] > 0.62
    assert figures["sent_bytes"]["forward"] < 40 * 1024 * 4 * 32 * 4 / 5


@pytest.mark.long
def test_eight_bits_reach_round_off_on_digits(tmp_path: Path) -> None:
    *lines, _ = example(tmp_path, 1, "halp.py")
    sgd, fixed, svrg, halp = (float(line.split()[-1]) for line in lines)
    assert max(svrg, halp) < 1e-14 < 1e-3 < min(sgd, fixed)
    assert (tmp_path / "halp.png").exists()

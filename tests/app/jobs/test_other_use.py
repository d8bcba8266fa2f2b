"""``thinwire compensate`` and ``thinwire shrink``, and what takes their results."""

import json

import pytest

from tests.forks import done
from tests.images import idx_in
from thinwire.app.train.report.page.content import Runs


def told(folder, *words):
    return json.loads(done(*words, "--json", "--threads=1", cwd=folder).stdout)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("used")
    words = ["--model.kind=resnet8", f"--data.path={idx_in(folder, 100)}", "--train.batch=16"]
    words += ["--data.validation=0.2", "--pipeline.microbatches=2", "--train.epochs=2"]
    told(folder, "train", *words, "--forward=topk:0.05", "--link.rate=none", "--out=run")
    return folder


@pytest.mark.long
def test_eval_and_export_take_a_compensated_run(folder):
    result = told(folder, "compensate", "run", "--steps=40")
    loss = {name: score["loss"] for name, score in result["scores"].items()}
    assert (
        abs(loss["compensated"] - loss["as trained"]) < abs(loss["bare"] - loss["as trained"]) / 2
    )
    assert told(folder, "eval", result["run"])["scores"][0]["loss"] == loss["compensated"]
    (page,) = Runs([folder / result["run"]]).read_all()
    assert (f"{loss['compensated']:.4f}", "loss, compensated") in page["headline"]
    done("export", result["run"], "--to=safetensors", cwd=folder)
    assert "nothing to compensate" in done("compensate", result["run"], cwd=folder, code=2).stderr


@pytest.mark.long
def test_replicas_of_a_shrunk_model_send_as_much_less_as_it_has_parameters(folder):
    shrunk = told(folder, "shrink", "run", "--budget=0.5")
    assert shrunk["after"]["flops"] / shrunk["before"]["flops"] == pytest.approx(0.5, rel=0.01)
    words = ["--parallel.data=2", "--nproc=2", "--gradients=raw", "--steps=2", "--out=tuned"]
    sent = told(folder, "train", "run-shrunk/train.toml", *words)["exchanges"][0]["payload_bytes"]
    assert sent == pytest.approx(2 * shrunk["after"]["gradient_bytes"], rel=0.02)  # and statistics
    (folder / "run-shrunk").rename(folder / "moved")
    done("eval", "tuned", cwd=folder)

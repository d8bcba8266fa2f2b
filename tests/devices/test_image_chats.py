"""Chats with images on a device: the tower, the rows, the positions and the masks."""

import pytest

from tests.app.tasks.pretrained import image_runs
from tests.app.tasks.pretrained.image_runs import MIXED
from tests.devices.common import CLOSE, KIND, on_an_accelerator, simulated
from tests.models import seeing

pytestmark = on_an_accelerator


@pytest.fixture(autouse=True)
def _new_cache(tmp_path, monkeypatch):
    """The tower has to run on the device."""
    monkeypatch.setenv("THINWIRE_CACHE", str(tmp_path / "cache"))


@simulated
@pytest.mark.parametrize("family", seeing.FAMILIES)
def test_stages_have_the_gradient_and_the_answers_of_transformers(tmp_path, family):
    options = f"--device={KIND}", "--train.precision=fp32", "--train.examples=4"
    config = image_runs.prepare(
        tmp_path, family, MIXED, *options, "--train.offload_embeddings=true"
    )
    with image_runs.open_run(tmp_path, config, KIND) as (run, model):
        assert image_runs.measure_gradient_error(tmp_path, run, model, MIXED) < CLOSE
        image_runs.check_answers(tmp_path, run, model, MIXED)


@pytest.mark.parametrize(
    ("family", "dtype", "precision"),
    [("qwen3_vl", "int8", "auto"), ("gemma3", "bfloat16", "fp16"), ("smolvlm", "bfloat16", "auto")],
)
def test_a_narrow_base_has_about_that_gradient(tmp_path, family, dtype, precision):
    options = f"--device={KIND}", f"--model.dtype={dtype}", f"--train.precision={precision}"
    config = image_runs.prepare(tmp_path, family, MIXED, *options)
    with image_runs.open_run(tmp_path, config, KIND) as (run, model):
        run.scale.value = None  # The first scale of float16 may overflow.
        # Without their positions or masks, the images would make it wrong by 40 % or more.
        assert image_runs.measure_gradient_error(tmp_path, run, model, MIXED) < 0.15

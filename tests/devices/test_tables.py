"""Frozen embedding tables that stay in RAM beside an accelerator."""

import pytest
import torch

from tests.devices.common import CLOSE, KIND, document, losses, on_an_accelerator, on_cuda, thinwire
from tests.models import todays
from tests.models.test_tables import TOKENS, count_bytes, model_of
from thinwire.app.planning.precision import prepare_stage
from thinwire.utils import devices

pytestmark = [*on_an_accelerator, on_cuda]
DEVICE = devices.choose(KIND)
OFFLOAD = "--train.offload-embeddings=true"


def load(folder, indices, *options):
    """Return a model in two stages, those at ``indices`` on the device, and their estimate."""
    model = model_of(folder, "--pipeline.stages=2", f"--device={KIND}", *options)
    estimate, _ = model.estimate_weight_size(indices)
    stages = [stage.to(DEVICE) for stage in model.build_stages_on(indices, DEVICE)]
    return model, [prepare_stage(stage, model.config, DEVICE) for stage in stages], estimate


@pytest.mark.parametrize(
    ("family", "options"),
    [
        ("qwen3", ["--model.dtype=nf4", "--lora.tokens=26,27"]),
        pytest.param("qwen3", ["--lora.targets=embed_tokens,q_proj"], marks=pytest.mark.long),
        pytest.param("gemma4-e4b", ["--model.dtype=nf4"], marks=pytest.mark.long),
    ],
)
def test_tables_in_ram_give_the_same_bits_in_the_estimated_memory(family, options, tmp_path):
    todays.save(family, tmp_path, dtype=torch.bfloat16)
    results = []
    sizes = []
    for more in ([], [OFFLOAD]):
        model, (stage,), estimate = load(tmp_path, [0], *options, *more)
        outputs = stage(TOKENS.to(DEVICE))
        hidden = outputs[0] if isinstance(outputs, tuple) else outputs
        hidden.square().sum().backward()
        gradients = [p.grad for p in stage.parameters() if p.requires_grad]
        results.append([x.cpu() for x in (hidden, *gradients)])
        sizes.append(count_bytes([stage], KIND))
        assert estimate == pytest.approx(sizes[-1], rel=0.01)
    assert all(torch.equal(x, y) for x, y in zip(*results, strict=True))
    assert sizes[0] - sizes[1] == model.estimate_table_size([0]) >= 2 * 512 * 128


def test_an_embedding_that_is_also_the_head_of_its_process_stays_on_the_device(tmp_path):
    todays.save("qwen3", tmp_path, tie_word_embeddings=True)
    _, (first,), _ = load(tmp_path, [0], OFFLOAD)
    assert first.get_input_embeddings().weight.is_cpu
    model, (first, last), _ = load(tmp_path, [0, 1], OFFLOAD)
    assert first.get_input_embeddings().weight is last.lm_head.weight
    assert last.lm_head.weight.device.type == KIND
    assert model.estimate_table_size([0, 1]) == 0


@pytest.mark.long
def test_stages_with_their_columns_in_ram_continue_a_text_as_the_whole_model_does(tmp_path):
    todays.save("gemma4-e4b", tmp_path)
    _, (first, last), _ = load(tmp_path, [0, 1], OFFLOAD)
    table = last.get_submodule("model.language_model.embed_tokens_per_layer")
    assert table.weight.is_cpu
    caches = first.new_cache(), last.new_cache()
    with torch.no_grad():
        steps = TOKENS.to(DEVICE).split([12, 1, 1], dim=1)
        logits = [last(first(x, cache=caches[0]), cache=caches[1]).cpu() for x in steps]
        expected = todays.build("gemma4-e4b")(TOKENS).logits
    torch.testing.assert_close(torch.cat(logits, dim=1), expected, atol=CLOSE, rtol=CLOSE)


@pytest.mark.long
def test_a_run_with_tables_in_ram_resumes_evaluates_answers_and_exports(tmp_path):
    todays.save("qwen3", tmp_path / "model", dtype=torch.bfloat16)
    todays.write_chats(tmp_path / "chats.jsonl", count=12, longest=30)
    run = ["train", "--model.path=model", "--data.path=chats.jsonl", "--lora.rank=2", "--nproc=1"]
    run += ["--model.dtype=nf4", "--train.batch=2", "--train.schedule=constant", "--train.warmup=0"]
    run += [f"--device={KIND}", "--data.validation=0.2"]
    thinwire(*run, "--train.steps=2", "--out=plain", cwd=tmp_path)
    out, _ = thinwire(*run, "--train.steps=1", "--out=ram", OFFLOAD, cwd=tmp_path)
    assert "note: frozen embeddings of 131 kB stay in RAM" in out
    thinwire("train", "--resume=ram", "--train.steps=2", cwd=tmp_path)
    assert losses(tmp_path / "ram") == losses(tmp_path / "plain")
    ask = ["apple bread", "--tokens=4", "--temperature=0", f"--device={KIND}"]
    answers = [thinwire("generate", name, *ask, cwd=tmp_path)[0] for name in ("plain", "ram")]
    assert answers[0].splitlines()[0] == answers[1].splitlines()[0]
    scoring = ["eval", "ram", "--dtype=q4_0"]
    found, expected = (
        document(*scoring, f"--device={kind}", cwd=tmp_path)["scores"][-1] for kind in (KIND, "cpu")
    )
    assert found["loss"] == pytest.approx(expected["loss"], abs=3e-2)  # A GPU has 16 bits here.
    assert found["kl"] == pytest.approx(expected["kl"], rel=0.2)
    thinwire("export", "ram", "--to=hf", cwd=tmp_path)

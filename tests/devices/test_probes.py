"""The probes of a run on an accelerator."""

import pytest

from tests.app.tasks.pretrained.finetuning import chat, summary_of, write_rows
from tests.devices.common import KIND, on_an_accelerator, thinwire
from tests.models import todays

pytestmark = [*on_an_accelerator, pytest.mark.timeout(400)]


@pytest.mark.parametrize(("family", "precision"), [("qwen3", "bf16"), ("qwen3.5-moe", "fp32")])
def test_the_divergences_are_those_of_the_cpu(family, precision, tmp_path):
    todays.save(family, tmp_path / "base", initializer_range=0.1)
    words = todays.WORDS * 2
    chats = [chat(" ".join(words[k : k + 5]), " ".join(words[k : 2 * k + 9])) for k in range(16)]
    write_rows(tmp_path / "chats.jsonl", [{"messages": messages} for messages in chats])
    line = "finetune base chats.jsonl --nproc=2 --parallel.pipeline=2 --model.dtype=nf4 --steps=2"
    line += " --forward=int3 --link.rate=none --train.examples=0 --data.validation=0"
    thinwire(*line.split(), "--device=cpu", "--out=cpu", cwd=tmp_path)
    more = [f"--device={KIND}", f"--train.precision={precision}", "--out=device"]
    thinwire(*line.split(), *more, cwd=tmp_path)
    found, expected = (summary_of(tmp_path / run) for run in ("device", "cpu"))
    for name in ("base_divergence", "link_divergence"):
        assert found[name]["kl"] == pytest.approx(expected[name]["kl"], rel=0.25)

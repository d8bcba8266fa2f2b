"""Fine-tuning with replicas that each keep their machine's data."""

import json

import pytest
import torch
from peft import AutoPeftModelForCausalLM

from tests import forks
from tests.chaos import Cluster
from tests.models import saved
from thinwire.app.tasks.batches import BatchSampler


def test_an_epoch_has_all_samples_of_each_replica():
    sampler = BatchSampler(10, 4, 1, replicas=2, shares=(3, 1), local_counts=(10, 3))
    steps = [numbers for _, (_, numbers) in zip(range(4), sampler.iter_steps(), strict=False)]
    assert (sampler.steps_per_epoch, sampler.num_dropped) == (4, 0)
    seen = [{*torch.cat(numbers).tolist()} for numbers in zip(*steps, strict=True)]
    assert seen == [{*range(10)}, {*range(3)}]


@pytest.mark.long
def test_a_step_follows_the_gradient_of_both_machines_data(tmp_path):
    texts, model = saved.texts(12), saved.save(tmp_path / "model")
    for name, some in (("first", texts[:9]), ("second", texts[9:]), ("both", texts)):
        (tmp_path / name).mkdir()
        rows = (json.dumps({"prompt": text, "completion": f" {text}"}) for text in some)
        (tmp_path / name / "own.jsonl").write_text("\n".join(rows))
    words = [model, "own.jsonl", "--train.batch=12", "--steps=2", "--data.validation=0"]
    words += ["--train.optimizer=sgd", "--train.lr=0.5", "--model.context=32", "--export-to=tuned"]
    forks.done("finetune", *words, "--nproc=1", cwd=tmp_path / "both")
    with Cluster(tmp_path) as cluster:
        words += ["--nodes=2", "--data.own=true", "--gradients=raw", "--address=127.0.0.1"]
        first = cluster.typed("first", "finetune", *words)
        cluster.completes(first, cluster.typed("second", "join", f"127.0.0.1:{cluster.port}"))
    ours, pooled = (
        AutoPeftModelForCausalLM.from_pretrained(tmp_path / name / "tuned").state_dict()
        for name in ("first", "both")
    )
    # These begin as zeros. Each of four blocks has seven linear layers.
    assert [bool(x.any()) for name, x in pooled.items() if "lora_B" in name] == [True] * 4 * 7
    torch.testing.assert_close(ours, pooled, rtol=1e-3, atol=1e-6)
    assert len([*tmp_path.rglob("own.jsonl")]) == 3

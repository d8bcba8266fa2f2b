"""A kernel of another package is tried before it is used, and may take long to compile."""

import functools
import sys

import pytest
import torch

from tests.chaos import KEY, Cluster
from tests.forks import Fork, command, with_device
from tests.models import todays
from tests.models.test_linear_attention import install
from thinwire.models import linear_attention

LAYERS = {"num_hidden_layers": 2, "layer_types": ["linear_attention"] * 2}
NAME = "torch_chunk_gated_delta_rule"
#: It stands in for flash-linear-attention, and takes longer than the timeout for each new dtype.
SLOW_KERNEL = """
import functools, time

@functools.cache
def compile_for(dtype):
    print("compiled for", dtype, flush=True)
    time.sleep(25)

def chunk_gated_delta_rule(query, key, value, **options):
    compile_for(value.dtype)
    return value * query.mean() * key.mean(), None
"""


def fail(*_):
    raise RuntimeError("no compiler\nand many more lines")


def fail_backward(query, key, value):
    output = value.clone()
    output.register_hook(fail)
    return output, None


@pytest.mark.parametrize("kernel", [fail, fail_backward])
def test_plain_torch_replaces_a_kernel_that_fails(kernel, device, monkeypatch, caplog):
    monkeypatch.setattr(linear_attention, "_failed", set())
    model = todays.build("qwen3.5", **LAYERS).model.language_model.to(device).train()
    model.gradient_checkpointing_enable()

    def compute_gradients():
        output = model(torch.arange(9, device=device)[None], use_cache=False).last_hidden_state
        return [x.cpu() for x in torch.autograd.grad(output.sum(), [*model.parameters()])]

    linear_attention.guard_kernels(model)
    expected = compute_gradients()
    install(monkeypatch, model, NAME, kernel)
    linear_attention.guard_kernels(model)
    assert all(map(torch.equal, compute_gradients(), expected))
    notes = [line for line in caplog.messages if "(RuntimeError: no compiler)" in line]
    assert len(notes) == (0 if device.type == "cpu" else 1)  # A CPU never calls the kernel.


def join_with_packages(folder, port):
    sys.path.append(str(folder))
    return command(["join", f"127.0.0.1:{port}"])


@pytest.mark.long
@pytest.mark.parametrize("layout", ["--parallel.pipeline=2", "--arrange=none"])
def test_a_machine_waits_beyond_its_timeout_for_another_that_compiles(tmp_path, layout):
    package = tmp_path / "site/fla/ops"
    package.mkdir(parents=True)
    (package / "gated_delta_rule.py").write_text(SLOW_KERNEL)
    todays.save("qwen3.5", tmp_path / "first/base", dtype=torch.bfloat16, **LAYERS)
    todays.write_chats(tmp_path / "first/chats.jsonl", 12, longest=30)
    words = ["finetune", "base", "chats.jsonl", "--nodes=2", "--address=127.0.0.1", "--out=run"]
    words += ["--steps=1", "--model.dtype=nf4", "--train.examples=0", layout]
    words += ["--pipeline.deadline=15", "--pipeline.first-deadline=15"]
    with Cluster(tmp_path) as cluster:
        first = cluster.typed("first", *words, **with_device("cuda"))
        join = functools.partial(join_with_packages, tmp_path / "site", cluster.port)
        second = Fork(join, tmp_path / "site", with_device("cuda") | {"THINWIRE_KEY": KEY})
        cluster.started.append(cluster.enter_context(second))
        cluster.completes(first, second)
        assert "compiling the kernels of flash-linear-attention" in first.out.read_text()
        assert "begins again" not in first.out.read_text()
        assert second.out.read_text().count("compiled for") == 1

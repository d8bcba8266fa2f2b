"""A kernel of another package must agree with plain torch, and may take long to compile."""

import functools
import inspect
import sys

import pytest
import torch

from tests.chaos import KEY, Cluster
from tests.devices.common import KIND, on_an_accelerator
from tests.forks import Fork, command, with_device
from tests.models import todays
from tests.models.test_linear_attention import find_original, install
from thinwire.models import linear_attention
from thinwire.models.delta_rule import apply_delta_rule
from thinwire.utils import optional_kernels
from thinwire.utils._torch_internals import turn_off_precompiled_kernels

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


def needs_accelerator(test):
    return functools.reduce(lambda marked, mark: mark(marked), on_an_accelerator, test)


def change_gradient(x, factor):
    return x.detach() + factor * (x - x.detach())


def make_kernel(name="", factor=1.0, calls=None):
    """Return a delta rule in which a result, the first state or a gradient has a factor."""

    def kernel(q, k, v, g, beta, initial_state, output_final_state, use_qk_l2norm_in_kernel):
        calls.append(q.shape[1])
        inputs = {"q": q, "k": k, "v": v, "g": g, "beta": beta}
        inputs = [change_gradient(x, factor) if n == name else x for n, x in inputs.items()]
        if name == "initial_state":
            initial_state = factor * initial_state
        options = initial_state, output_final_state, use_qk_l2norm_in_kernel
        output, state = apply_delta_rule(*inputs, 64, *options)
        return (
            factor * output if name == "output" else output,
            factor * state if name == "final_state" else state,
        )

    return kernel


@needs_accelerator
@pytest.mark.parametrize(
    ("name", "factor", "positions"),
    [
        ("", 1, 5),
        ("", 1, 1),
        *((name, factor, 5) for name in ("q", "k", "v", "g", "beta") for factor in (0, 1.05)),
        *((name, 1.05, n) for name in ("output", "final_state") for n in (1, 5)),
        *(("initial_state", 0, positions) for positions in (1, 5)),
    ],
)
def test_only_a_right_kernel_is_used(name, factor, positions, monkeypatch, caplog):
    model = todays.build("qwen3.5", **LAYERS)
    calls = []
    install(monkeypatch, model, NAME, make_kernel(name, factor, calls))
    linear_attention.guard_kernels(model)
    rule = getattr(inspect.getmodule(type(model)), NAME)
    # Zeros would hide each of these faults.
    zeros = functools.partial(torch.zeros, device=KIND, requires_grad=True)
    x = zeros(1, positions, 2, 128, dtype=torch.bfloat16)
    gates = {"g": zeros(1, positions, 2), "beta": zeros(1, positions, 2, dtype=torch.bfloat16)}
    options = {"output_final_state": True, "use_qk_l2norm_in_kernel": True}
    random_state = torch.get_rng_state()
    for _ in range(2):
        rule(x, x, x, **gates, initial_state=zeros(1, 2, 128, 128), **options)
    assert torch.equal(torch.get_rng_state(), random_state)
    assert calls[1:] == ([] if name else [positions] * 2)  # The first call is the trial.
    assert sum("differs from that of plain torch" in x for x in caplog.messages) == bool(name)


@needs_accelerator
@pytest.mark.parametrize("factor", [1.0, 1.1])
@pytest.mark.parametrize(
    ("family", "sizes"), [("qwen3.5", {}), ("nemotron-h", {"hybrid_override_pattern": "M*"})]
)
def test_each_kernel_of_a_layer_has_a_trial(family, sizes, factor, monkeypatch):
    def scale(function, *args, **kwargs):
        result = function(*args, **kwargs)
        return (factor * result[0], result[1]) if isinstance(result, tuple) else factor * result

    notes = []
    monkeypatch.setattr(optional_kernels, "note_fault", lambda *note: notes.append(note[-1]))
    model = todays.build(family, **sizes).to(KIND)
    for source, name, _ in [*linear_attention._find_kernels(model)]:
        original = find_original(source, name)
        kernel = functools.wraps(original)(functools.partial(scale, original))
        install(monkeypatch, model, name, kernel)
    linear_attention.avoid_whole_layer_kernels(model)
    linear_attention.guard_kernels(model)
    ids = torch.arange(9, device=KIND)[None]
    model(ids, use_cache=False)
    with torch.no_grad():
        model.generate(ids, min_new_tokens=2, max_new_tokens=2)
    # A convolution and a recurrence each have a kernel for texts, and one for single tokens.
    assert len(notes) == (0 if factor == 1 else 4)
    assert all("its output differs from that of plain torch by" in line for line in notes)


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


def test_torchs_precompiled_kernels_are_switched_off_where_it_has_them(monkeypatch):
    turn_off_precompiled_kernels()
    switched = []
    monkeypatch.setattr(torch._native, "set_aot_enabled", switched.append, raising=False)
    turn_off_precompiled_kernels()
    assert switched == [False]

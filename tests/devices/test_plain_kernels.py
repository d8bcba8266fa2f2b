"""Our functions for recurrent layers give the results of transformers', at a linear cost."""

import functools

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.checkpoint import checkpoint
from transformers.models.qwen3_5 import modeling_qwen3_5 as source

from tests.devices.common import KIND, on_an_accelerator
from tests.models import todays
from tests.models.test_linear_attention import find_original
from thinwire.models.counting.storages import StorageCounter
from thinwire.models.delta_rule import apply_delta_rule
from thinwire.models.linear_attention import guard_kernels
from thinwire.models.plain_kernels import choose_plain, convolve
from thinwire.utils._torch_internals import list_tensors

RULE = "torch_chunk_gated_delta_rule"
CPU = torch.device("cpu")
original_rule = find_original(source, RULE)


class Traffic(TorchDispatchMode):
    """Counts the operators that are no views, and the bytes that they read and write."""

    launches = nbytes = 0

    def __torch_dispatch__(self, op, types, args=(), kwargs=None):
        result = op(*args, **(kwargs or {}))
        if not op.is_view:
            self.launches += 1
            self.nbytes += sum(x.nbytes for x in list_tensors((args, result)))
        return result


@pytest.fixture(params=["cpu", pytest.param(KIND, marks=on_an_accelerator, id="accelerator")])
def device(request):
    return torch.device(request.param)


@pytest.fixture
def guarded_rule():
    guard_kernels(todays.build("qwen3.5"))
    return getattr(source, RULE)


def draw_inputs(length, decay=0.1, heads=(2, 6), widths=(8, 12), rows=2):
    """Return the queries, keys, values, logarithms of decays, strengths, and the first state."""
    torch.manual_seed(0)
    query, key = torch.randn(2, rows, length, heads[0], widths[0])
    g, beta = torch.rand(2, rows, length, heads[1])
    value = torch.randn(rows, length, heads[1], widths[1])
    return query, key, value, -decay * g, beta, torch.randn(rows, heads[1], *widths)


def call_rule(rule, query, key, value, g, beta, state=None):
    options = {"output_final_state": True, "use_qk_l2norm_in_kernel": True}
    return rule(query, key, value, g=g, beta=beta, initial_state=state, **options)


def differentiate(function, inputs, device=CPU):
    """Return the outputs of a function and the gradients of its inputs."""
    inputs = [x.detach().to(device).requires_grad_() for x in inputs]
    outputs = function(*inputs)
    gradients = torch.autograd.grad(sum(y.float().sin().sum() for y in outputs), inputs)
    return [x.detach() for x in (*outputs, *gradients)]


def train_rule(rule, inputs, device=CPU):
    return differentiate(functools.partial(call_rule, rule), inputs, device)


def assert_close(results, expected, tolerance=2e-5):
    for x, y in zip(results, expected, strict=True):
        assert (x.shape, x.dtype) == (y.shape, y.dtype)
        assert (x.cpu() - y).float().norm() <= tolerance * y.float().norm() + 1e-9


@pytest.mark.parametrize(("length", "decay"), [(1, 1), (32, 0), (33, 0.1), (150, 0.1), (150, 30)])
def test_the_delta_rule_has_the_results_and_gradients_of_transformers(length, decay, device):
    inputs = draw_inputs(length, decay)
    # Both subtract sums of logarithms, whose rounding grows with them.
    tolerance = 2e-5 * max(1, decay)
    expected = train_rule(original_rule, inputs)
    assert_close(train_rule(apply_delta_rule, inputs, device), expected, tolerance)


def test_no_positions_leave_the_state_as_it_is():
    inputs = draw_inputs(0)
    output, state = call_rule(apply_delta_rule, *inputs)
    assert output.shape == inputs[2].shape
    assert torch.equal(state, inputs[5])


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_autocast_rounds_only_the_results(dtype, device):
    inputs = draw_inputs(70)
    inputs = *(x.to(dtype) for x in inputs[:3]), *inputs[3:5]
    rule = torch.autocast(device.type, dtype)(apply_delta_rule)
    expected = train_rule(original_rule, inputs)
    assert_close(train_rule(rule, inputs, device), expected, torch.finfo(dtype).eps / 2)


@pytest.mark.parametrize(
    "wrap",
    [
        lambda rule: functools.partial(checkpoint, rule, use_reentrant=False),
        pytest.param(
            functools.partial(torch.compile, backend="aot_eager", fullgraph=True),
            marks=pytest.mark.long,
        ),
    ],
    ids=["checkpoint", "compile"],
)
def test_a_guarded_rule_can_be_checkpointed_and_compiled(wrap, guarded_rule):
    inputs = draw_inputs(40)
    results = differentiate(wrap(functools.partial(call_rule, guarded_rule)), inputs)
    assert_close(results, train_rule(original_rule, inputs))


def test_bytes_and_launches_grow_in_proportion_to_the_length(guarded_rule):
    counts = []
    for length in (128, 1024):
        inputs = [x.to("meta") for x in draw_inputs(length, widths=(128, 128), rows=1)]
        with StorageCounter(), Traffic() as traffic:  # The first makes the meta device faster.
            train_rule(guarded_rule, inputs, "meta")
        counts.append(traffic)
    assert counts[1].nbytes <= 8 * counts[0].nbytes
    assert counts[1].launches <= 8 * counts[0].launches


def test_the_delta_rule_needs_less_memory_than_that_of_transformers():
    inputs = [x.to("meta") for x in draw_inputs(256, widths=(128, 128), rows=1)]
    peaks = []
    for rule in (apply_delta_rule, original_rule):
        with StorageCounter() as storages:
            train_rule(rule, inputs, "meta")
        peaks.append(storages.peak)
    assert peaks[0] < peaks[1]


@pytest.mark.parametrize(("length", "dilation"), [(1, 1), (20, 1), (20, 3)])
def test_the_convolution_has_the_results_and_gradients_of_torch(length, dilation):
    def expected(x, weight, bias):
        padded = torch.nn.functional.pad(x, (3 * dilation, 0))
        y = torch.conv1d(padded, weight[:, None], bias, dilation=dilation, groups=6)
        return torch.nn.functional.silu(y)

    inputs = torch.randn(2, length, 6).mT, torch.randn(6, 4), torch.randn(6)
    results = differentiate(lambda *x: [convolve(*x, "silu", dilation)], inputs)
    assert_close(results, differentiate(lambda *x: [expected(*x)], inputs))


@pytest.mark.parametrize(
    ("name", "ours"), [(RULE, apply_delta_rule), ("causal_conv1d_fn", convolve)]
)
def test_the_functions_of_transformers_pass_their_trial_in_any_context(name, ours):
    function = find_original(source, name)
    original = functools.wraps(function)(functools.partial(function))  # It has had no trial yet.
    random_state = torch.get_rng_state()
    with torch.inference_mode(), torch.autocast("cpu"), torch.device("meta"):
        assert choose_plain(original, CPU, trains=True) is ours
    assert torch.equal(torch.get_rng_state(), random_state)


def scale_values(query, key, value, **kwargs):
    return original_rule(query, key, 1.01 * value, **kwargs)


def detach_decays(query, key, value, **kwargs):
    kwargs["g"] = kwargs["g"].detach() + 0 * kwargs["g"]
    return original_rule(query, key, value, **kwargs)


def take_a_scale(query, key, value, scale=1, **kwargs):
    return original_rule(scale * query, key, value, **kwargs)


@pytest.mark.parametrize("other", [scale_values, detach_decays, take_a_scale])
def test_another_function_of_the_same_name_is_kept_with_a_note(other, monkeypatch, caplog):
    monkeypatch.setattr(other, "__name__", RULE)
    for _ in range(2):
        assert choose_plain(other, CPU, trains=True) is other
    assert sum("is not replaced" in line for line in caplog.messages) == 1


def draw_scan_inputs(length):
    x, step, into, out = torch.rand(4, 1, 16, length)
    return x, step, -torch.rand(16, 16), into, out


def draw_kimi_inputs(length):
    query, key, value, g, beta, _ = draw_inputs(length, heads=(1, 1), widths=(8, 8), rows=1)
    return query, key / 4, value, g[..., None] * torch.rand(8), beta


@pytest.mark.parametrize(
    ("family", "name", "draw", "options"),
    [
        ("jamba", "mamba_selective_scan", draw_scan_inputs, {"return_last_state": True}),
        (
            "kimi_linear",
            "chunk_kimi_delta_attention",
            draw_kimi_inputs,
            {"chunk_size": 8, "output_final_state": True},
        ),
    ],
)
def test_other_loops_keep_their_results_at_a_nearly_linear_cost(
    family, name, draw, options, device
):
    module = pytest.importorskip(f"transformers.models.{family}.modeling_{family}")
    original = find_original(module, name)
    ours = functools.partial(choose_plain(original, device, trains=True), **options)
    nbytes = []
    for length in (16, 64):
        inputs = draw(length)
        with Traffic() as traffic:
            results = differentiate(ours, inputs, device)
        nbytes.append(traffic.nbytes)
        assert_close(results, differentiate(functools.partial(original, **options), inputs))
    assert nbytes[1] <= 1.1 * 4 * nbytes[0]


def test_texts_in_one_row_are_still_refused(guarded_rule):
    with pytest.raises(ValueError, match="packed"):
        guarded_rule(*draw_inputs(8)[:5], cu_seqlens=torch.tensor([0, 4, 8]))

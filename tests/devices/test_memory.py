"""Memory as a device has it: its attention kernel, its experts and its allocator."""

import contextlib
import functools
import sys
from unittest import mock

import pytest
import torch
from torch.nn import functional
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils.checkpoint import checkpoint

import thinwire as tw
from tests.app.tasks.pretrained.test_memory import settings
from tests.devices.common import CLOSE, KIND, on_an_accelerator, on_cuda, simulated
from tests.models import saved, todays
from tests.models.test_experts import save
from thinwire.app.planning import precision
from thinwire.app.planning.arithmetic import resolve_arithmetic
from thinwire.app.planning.estimate import memory
from thinwire.app.planning.estimate.work import example_inputs
from thinwire.app.planning.measure import survey
from thinwire.app.planning.measure.compute import time_one_pass
from thinwire.app.tasks.base import MicrobatchSpec
from thinwire.app.tasks.pretrained.model import Pretrained
from thinwire.app.tasks.pretrained.preferences.model import PreferenceModel
from thinwire.models import attention_kernels
from thinwire.models.flattening import masks
from thinwire.pipeline.single_process import process_group
from thinwire.utils import devices

pytestmark = on_an_accelerator
DEVICE = devices.choose(KIND)
TOKENS = 256


@pytest.fixture(autouse=True)
def untried():
    """Let each test meet a device that has not been tried or configured."""

    def forget():
        attention_kernels._try_kernel.cache_clear()
        devices._configure_allocator.cache_clear()
        devices._not_expandable.clear()

    forget()
    yield
    forget()


@pytest.fixture
def llama(tmp_path):
    sizes = {"hidden_size": 64, "num_attention_heads": 8, "num_key_value_heads": 2, "head_dim": 8}
    return saved.save(tmp_path, **sizes, max_position_embeddings=TOKENS)


def peak_of(work):
    devices.release_memory(DEVICE)
    before = devices.memory(DEVICE).used
    work()
    return devices.memory(DEVICE).peak - before


@contextlib.contextmanager
def without_grouped_kernels():
    """Let torch choose as it does on Windows, where no fused kernel takes grouped queries."""
    own = functional.scaled_dot_product_attention

    def attention(query, key, *args, **kwargs):
        is_grouped = query.shape[1] != key.shape[1]
        with sdpa_kernel(SDPBackend.MATH) if is_grouped else contextlib.nullcontext():
            return own(query, key, *args, **kwargs)

    attention_kernels._try_kernel.cache_clear()
    with mock.patch.object(functional, "scaled_dot_product_attention", attention):
        yield


@on_cuda  # MPS records no peak
def test_experts_need_no_more_memory_without_gradients_than_with_them(tmp_path):
    save(tmp_path, "mixtral", hidden_size=64, intermediate_size=256)
    stage = tw.load(tmp_path, 0, 1, DEVICE)
    tokens = torch.arange(32, device=DEVICE).remainder(8)[None]
    training = peak_of(lambda: stage(tokens))
    with torch.no_grad():
        assert peak_of(lambda: stage(tokens)) <= training


@on_cuda
@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
@pytest.mark.parametrize("recomputes", [False, True])
def test_the_estimate_follows_the_math_kernel(llama, dtype, recomputes):
    options = ["--lora.rank=2", f"--model.dtype={dtype}", f"--train.recompute={recomputes}"]
    model = Pretrained(settings(llama, *options, "--data.pack=false"), TOKENS, ())
    (stage,) = model.build_stages_on([0], DEVICE)
    inputs = example_inputs(model, 0, 2, 1, DEVICE)
    with sdpa_kernel(SDPBackend.MATH):
        unfused = model.math_attention_dtypes(DEVICE)
        peak = peak_of(lambda: stage(*inputs).sum().backward())
    fused = MicrobatchSpec(1, TOKENS, recomputes=recomputes, is_on_cpu=False)
    estimate = model.estimate_activations(0, fused._replace(math_attention=unfused))
    assert sum(estimate) == pytest.approx(peak, rel=0.15)
    assert sum(model.estimate_activations(0, fused)) < peak / 2


def build_todays_model(folder, family, *options):
    """Return a tiny model with adapters, and its only stage as a run prepares it."""
    todays.save(family, folder, dtype=torch.bfloat16)
    targets = "q_proj,in_proj" if family == "nemotron-h" else "all-linear"
    words = ["--nproc=1", f"--device={KIND}", "--data.pack=false", "--train.recompute"]
    config = settings(folder, *words, "--lora.rank=2", f"--lora.targets={targets}", *options)
    model = Pretrained(config, TOKENS, ())
    load = MicrobatchSpec(1, TOKENS, resolve_arithmetic(config, DEVICE).is_mixed, is_on_cpu=False)
    model.estimate_activations(0, load)  # A run estimates before it loads.
    (stage,) = model.build_stages_on([0], DEVICE)
    model.reduce_memory([stage])
    return model, precision.prepare_stage(stage, config, DEVICE), load


def peak_of_training(stage, recomputes):
    for module in stage.modules():
        if hasattr(module, "gradient_checkpointing"):
            module.gradient_checkpointing = recomputes
    tokens = torch.arange(TOKENS, device=DEVICE)[None]
    time_one_pass(stage, [tokens[:, :8]])  # This makes the gradients, which are no activations.
    return peak_of(lambda: time_one_pass(stage, [tokens]))


@pytest.mark.long
@on_cuda
@pytest.mark.parametrize(
    ("family", "dtype"),
    [
        *[(family, "float32") for family in ("qwen3.5", "gemma4", "gemma4-moe", "glm")],
        *[(family, "nf4") for family in ("qwen3.5-moe", "gpt-oss", "nemotron-h")],
    ],
)
def test_the_estimate_is_just_above_the_peak(family, dtype, tmp_path):
    model, stage, load = build_todays_model(tmp_path, family, f"--model.dtype={dtype}")
    for recomputes in (False, True):
        estimate = sum(model.estimate_activations(0, load._replace(recomputes=recomputes)))
        assert 1 <= estimate / peak_of_training(stage, recomputes) <= 1.2


@pytest.mark.long
@on_cuda
@pytest.mark.parametrize("family", ["llama", "qwen3.5"])
def test_the_estimate_of_a_pair_is_just_above_its_peak(family, tmp_path):
    if family == "llama":
        saved.save(tmp_path, hidden_size=64, intermediate_size=192, vocab_size=2000)
    else:
        todays.save(family, tmp_path)
    words = [f"--device={KIND}", "--data.pack=false", "--lora.rank=2", "--lora.targets=all-linear"]
    config = settings(tmp_path, *words, "--dpo")
    model = PreferenceModel(config, 128)
    lengths = torch.tensor([[128, -64, 64]])  # The prompt and both answers have 64 tokens each.
    load = MicrobatchSpec(1, 192, is_on_cpu=False)
    estimates = [sum(model.estimate_activations(index, load)) for index in range(2)]
    stages = model.build_stages_on([0, 1], DEVICE)
    model.reduce_memory(stages)
    for index, stage in enumerate(stages):
        model.wrap_stage(precision.prepare_stage(stage, config, DEVICE, model))
        stage.forward = functools.partial(stage.forward, lengths=lengths)

        def train(stage=stage, index=index):
            time_one_pass(stage, example_inputs(model.copy_for_length(192), index, 2, 1, DEVICE))

        train()  # This makes the gradients, which are no activations.
        assert 1 <= estimates[index] / peak_of(train) <= 1.25


@pytest.mark.long
@on_cuda
def test_the_estimate_follows_a_kernel_that_only_the_device_has(tmp_path, monkeypatch):
    from transformers.models.qwen3_5 import modeling_qwen3_5 as source

    plain = source.torch_chunk_gated_delta_rule

    def kernel(query, *args, **kwargs):
        if query.device.type != KIND:
            return plain(query, *args, **kwargs)
        return checkpoint(plain, query, *args, **kwargs, use_reentrant=False)  # It keeps less.

    monkeypatch.setattr(source, "torch_chunk_gated_delta_rule", kernel)
    model, stage, load = build_todays_model(tmp_path, "qwen3.5")
    peak = peak_of_training(stage, recomputes=False)
    counted = sum(model.estimate_activations(0, load))
    model.correct_activations(memory.measure_ratios(model.config, model, [0], TOKENS, DEVICE))
    assert peak <= sum(model.estimate_activations(0, load)) < 0.85 * counted


@simulated
@on_cuda
def test_keys_are_repeated_where_only_that_gets_a_fused_kernel(llama):
    model = Pretrained(settings(llama, "--train.recompute"), TOKENS, ())
    (stage,) = model.build_stages_on([0], DEVICE)
    tokens = torch.arange(TOKENS, device=DEVICE).remainder(8)[None]

    def gradients():
        return torch.autograd.grad(stage(tokens).square().mean(), [*stage.parameters()])

    expected = gradients()
    fused = peak_of(gradients)
    with without_grouped_kernels():
        torch.testing.assert_close(gradients(), expected, atol=CLOSE, rtol=CLOSE)
        assert model.math_attention_dtypes(DEVICE) == ()
        scores = 4 * 8 * TOKENS**2
        assert fused < peak_of(gradients) < fused + scores / 4


@simulated
@pytest.mark.parametrize("masked", ["efficient", "math"])
def test_a_prefix_takes_a_mask_unless_that_costs_the_fused_kernel(llama, masked):
    (stage,) = Pretrained(settings(llama), TOKENS, ()).build_stages_on([0], DEVICE)
    rows = torch.arange(4 * 10, device=DEVICE).remainder(7).view(4, 10)
    expected = stage(torch.cat([rows[:1].expand(3, -1), rows[1:]], dim=1))[:, 10:]
    with (
        mock.patch.object(
            attention_kernels, "_try_kernel", lambda *given: masked if given[-1] else "flash"
        ),
        mock.patch.object(masks, "_attend_by_text", wraps=masks._attend_by_text) as split,
    ):
        found = stage(rows, lengths=torch.tensor([10] * 4), prefix_rows=1)[1:]
    assert split.called == (masked == "math")
    torch.testing.assert_close(found.cpu(), expected.cpu())
    weights = [*stage.parameters()]
    gradients = (torch.autograd.grad(x.square().mean(), weights) for x in (found, expected))
    torch.testing.assert_close(*([x.cpu() for x in own] for own in gradients))


@simulated
def test_a_device_that_cannot_be_tried_counts_as_fused(llama):
    model = Pretrained(settings(llama), TOKENS, ())
    with mock.patch.object(functional, "scaled_dot_product_attention", side_effect=RuntimeError):
        assert model.math_attention_dtypes(DEVICE) == ()


@simulated
def test_a_machine_reports_its_kernel_and_its_allocator(llama, monkeypatch):
    config = settings(llama, f"--device={KIND}:0")
    with process_group():
        (usual,) = survey.Surveyor().gather_devices(config).sites
        attention_kernels._try_kernel.cache_clear()
        monkeypatch.setenv("PYTORCH_ALLOC_CONF", "expandable_segments:False")
        with sdpa_kernel(SDPBackend.MATH):
            (other,) = survey.Surveyor().gather_devices(config).sites
    assert (usual.math_attention, usual.has_fixed_segments) == ((), False)
    assert set(other.math_attention) == {"float32", "bfloat16", "float16"}
    assert other.has_fixed_segments == (KIND == "cuda")


@simulated
def test_the_check_before_the_start_leaves_the_device_alone(llama):
    config = settings(llama, f"--device={KIND}", "--data.pack", "--model.context=32")
    with sys.modules["fake_gpu"].counted() as counts:
        assert "activations" in memory.precheck_memory(config)
    assert not counts.calls


@simulated
@on_cuda
@pytest.mark.parametrize(
    ("given", "settings_made", "is_fixed"),
    [
        ("", ["expandable_segments:True"], False),
        ("max_split_size_mb:128", [], True),
        ("max_split_size_mb:128, expandable_segments: True", [], False),
    ],
)
def test_segments_expand_unless_the_user_has_chosen(given, settings_made, is_fixed, monkeypatch):
    monkeypatch.setenv("PYTORCH_CUDA_ALLOC_CONF", given)
    spy = mock.Mock(wraps=devices.set_allocator_settings)
    monkeypatch.setattr(devices, "set_allocator_settings", spy)
    devices.activate(devices.activate(DEVICE))
    assert [call.args[0] for call in spy.call_args_list] == settings_made
    assert devices.has_fixed_segments(DEVICE) is is_fixed


@simulated
@on_cuda
def test_a_driver_without_expandable_segments_gets_fixed_ones(caplog):
    refusal = RuntimeError("CUDA driver error: operation not supported")
    with mock.patch.object(torch, "empty", side_effect=refusal):
        devices.activate(DEVICE)
    assert torch._C._accelerator_getAllocatorSettings() == "expandable_segments:False"
    assert devices.has_fixed_segments(DEVICE)
    assert "operation not supported" in caplog.text


@simulated
@on_cuda
@pytest.mark.parametrize(("system", "release"), [("win32", "11"), ("linux", "6.6-microsoft-WSL2")])
def test_the_driver_of_windows_is_kept_from_spilling(system, release):
    with (
        mock.patch.object(sys, "platform", system),
        mock.patch("platform.release", return_value=release),
        mock.patch.object(torch.cuda, "mem_get_info", return_value=(6e9, 8e9)),
        mock.patch.object(torch.cuda, "set_per_process_memory_fraction") as limit,
    ):
        devices.activate(DEVICE)
        assert devices.has_fixed_segments(DEVICE)
    fraction, device = limit.call_args.args
    assert device == DEVICE
    assert survey.USABLE_SHARE * 6e9 < fraction * 8e9 < 6e9

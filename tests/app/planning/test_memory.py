"""The estimate of a process's memory, beside arithmetic and what autograd keeps."""

from __future__ import annotations

import types
from unittest import mock

import pytest
import torch
import transformers

from tests.app.tasks.pretrained.test_memory import CPU, settings
from tests.models import saved, todays
from thinwire.app.planning.arrange.balancing import Balancer
from thinwire.app.planning.arrange.candidates import Candidate, Constraints, Layout
from thinwire.app.planning.arrange.sites import Site, Sites
from thinwire.app.planning.estimate import memory
from thinwire.app.planning.estimate.work import estimate_work, example_inputs, make_per_block_config
from thinwire.app.tasks.base import ActivationBytes, MicrobatchSpec
from thinwire.app.tasks.microbatches import Microbatching
from thinwire.app.tasks.pretrained import meta_model
from thinwire.app.tasks.pretrained.estimates.footprint import ActivationEstimator
from thinwire.app.tasks.pretrained.model import Pretrained
from thinwire.app.tasks.registry import task_of
from thinwire.models.attention_kernels import Heads, get_heads
from thinwire.models.counting.blocks import BlockCounter
from thinwire.models.counting.storages import StorageCounter

#: One stage holds three micro-batches at once, and the other two.
STAGES = [(ActivationBytes(1000, 10, 400), 3), (ActivationBytes(2000, 20, 700), 2)]
ROWS, TOKENS = 3, 32


def test_all_held_micro_batches_and_the_largest_pass_are_counted() -> None:
    need = memory.sum_memory(500, 25, 8, STAGES, "cuda", offloads=False)
    assert need == memory.MemoryNeed(500, 100, 200, 3 * 1010 + 2 * 2020 + 700)


@pytest.mark.parametrize(("device_type", "held"), [("cuda", 0), ("cpu", 7000), ("mps", 7000)])
def test_offloading_frees_only_a_device_with_its_own_memory(device_type: str, held: int) -> None:
    need = memory.sum_memory(500, 25, 8, STAGES, device_type, offloads=True)
    assert need.activations == held + 3 * 10 + 2 * 20 + 700


def test_fixed_segments_get_a_reserve_for_the_activations_alone() -> None:
    plain = memory.sum_memory(500, 25, 8, STAGES, "cuda", False)
    fixed = memory.sum_memory(500, 25, 8, STAGES, "cuda", False, has_fixed_segments=True)
    assert fixed.total == plain.total + round(0.3 * plain.activations)


@pytest.mark.parametrize(
    ("kind", "heads"),
    [
        ("gpt2", Heads(12, 12, 64, 64)),
        ("mistral", Heads(32, 8, 128, 128)),
        ("deepseek_v3", Heads(128, 128, 192, 128)),
        ("gemma4_text", Heads(8, 4, 256, 256)),  # Its layers differ.
        ("mamba", None),
    ],
)
def test_the_heads_are_read_from_any_configuration(kind: str, heads: Heads | None) -> None:
    assert get_heads(transformers.AutoConfig.for_model(kind)) == heads


def test_the_update_on_a_gpu_needs_a_copy_of_the_parameters() -> None:
    assert memory.sum_memory(0, 10**6, 8, STAGES, "cuda", False).activations == 4 * 10**6


@pytest.mark.parametrize(("schedule", "held"), [("GPipe", [8] * 4), ("1F1B", [4, 3, 2, 1])])
def test_a_stage_holds_the_micro_batches_of_its_schedule(schedule: str, held: list[int]) -> None:
    eight = Microbatching(share=8, batch=8, num_microbatches=8, tokens=None, ranks=4, stages=4)
    assert [memory.max_in_flight(schedule, None, stage, eight) for stage in range(4)] == held


@pytest.mark.long_except("64-kept1")
@pytest.mark.parametrize(("tokens", "kept"), [(None, ()), (64, ()), (64, (16, 40))])
def test_the_planner_and_the_run_count_the_same_memory(tokens, kept, tmp_path) -> None:
    layout = Layout((0, 1))
    candidate = Candidate(
        layout, "1F1B", 4, (8,), (1, 2), bool(kept), tokens=tokens, thresholds=kept
    )
    words = [f"--{name}={value}" for name, value in candidate.settings.items()]
    words += [f"--data.path={saved.chats(tmp_path / 'chats.jsonl')}", "--train.batch=8"]
    words += ["--forward=raw", "--backward=raw"]
    config = settings(saved.save(tmp_path / "base", num_hidden_layers=2), *words)
    data = task_of(config).load_data(config)
    work, _ = estimate_work(make_per_block_config(config), data)
    sites = Sites([Site("first"), Site("second")], [[0.0, 0.0]] * 2)
    model = task_of(config).build_model(config, data)
    of_run = [memory.estimate_need(config, model, rank, CPU, work.extent) for rank in range(2)]
    assert Balancer(work, sites, Constraints()).rank_memory(candidate) == of_run


@pytest.mark.long
def test_recurrent_layers_are_counted_with_the_tokens_that_the_planner_tries(tmp_path) -> None:
    """They keep the padding of flattened texts as long as it stays within these tokens."""
    todays.save("qwen3.5", tmp_path)
    model = Pretrained(settings(tmp_path, "--data.pack=false"), 128, ())
    flattened = MicrobatchSpec(2, 128, is_on_cpu=False, texts=4, is_uneven=True, spread=2)
    tight, roomy = (
        model.estimate_activations(0, flattened._replace(max_tokens=n)) for n in (256, 512)
    )
    assert tight.held < roomy.held


def kept_by_autograd(model: Pretrained) -> int:
    """Return the bytes, apart from weights, that the first stage saves for its backward pass."""
    (stage,) = model.build_stages([0])
    storages = {}

    def note(tensor: torch.Tensor) -> torch.Tensor:
        storages[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage()
        return tensor.detach()

    with torch.autograd.graph.saved_tensors_hooks(note, lambda tensor: tensor):
        stage.train()(*example_inputs(model, 0, 2, ROWS, CPU))
    for weight in stage.parameters():
        storages.pop(weight.untyped_storage().data_ptr(), None)
    return sum(storage.nbytes() for storage in storages.values())


@pytest.fixture(scope="module")
def llama(tmp_path_factory: pytest.TempPathFactory) -> Pretrained:
    folder = saved.save(tmp_path_factory.mktemp("llama"), hidden_size=64)
    return Pretrained(settings(folder, "--data.pack=false"), TOKENS, ())


def test_the_activations_of_a_dense_model_are_those_that_autograd_keeps(llama) -> None:
    estimate = llama.estimate_activations(0, MicrobatchSpec(ROWS, TOKENS))
    assert estimate.held == pytest.approx(kept_by_autograd(llama), rel=0.05)


def test_activation_checkpointing_holds_only_the_input_of_each_block(llama) -> None:
    (stage,) = llama.build_stages([0])
    blocks = sum(name.endswith("q_proj.weight") for name, _ in stage.named_parameters())
    estimate = llama.estimate_activations(0, MicrobatchSpec(ROWS, TOKENS, recomputes=True))
    assert estimate.held == pytest.approx(blocks * 4 * ROWS * TOKENS * 64, rel=0.02)
    assert (
        estimate.transient
        > llama.estimate_activations(0, MicrobatchSpec(ROWS, TOKENS)).held / blocks
    )


def test_a_later_block_keeps_as_much_as_the_first_under_partial_checkpointing(tmp_path) -> None:
    """The last blocks are kept, and unlike the first one their input always has a gradient."""
    options = "--data.pack=false", "--lora.rank=2", "--lora.targets=down_proj"
    model = Pretrained(settings(saved.save(tmp_path, num_hidden_layers=2), *options), TOKENS, ())
    first, last = (model.estimate_activations(k, MicrobatchSpec(1, TOKENS)).held for k in (0, 1))
    assert first >= last


@pytest.mark.parametrize("can_count", [True, False])
def test_each_active_expert_counts(can_count, tmp_path, monkeypatch, caplog) -> None:
    if not can_count:
        monkeypatch.setattr(BlockCounter, "count", mock.Mock(side_effect=RuntimeError("no values")))
    held = []
    for active in (1, 5):
        config = todays.config_of("gemma4-moe", num_hidden_layers=1, top_k_experts=active)
        with torch.device("meta"):
            model = transformers.Gemma4ForCausalLM(config.text_config).requires_grad_(False)
        stage = types.SimpleNamespace(
            stage_index=0,
            num_stages=2,
            named_parameters=model.named_parameters,
            model_part=types.SimpleNamespace(pieces=range(1)),
        )
        estimator = ActivationEstimator(
            model,
            settings(saved.save(tmp_path), "--data.pack=false"),
            BlockCounter(model, ["model.layers.0"], (), None, False, False),
            lambda *shape: [torch.zeros(shape, dtype=torch.int64)],
            packs=False,
        )
        held.append(estimator.estimate(stage, MicrobatchSpec(1, TOKENS)).held)
    # Each further expert keeps at least the output of its first projection, in float32.
    assert held[1] - held[0] > 4 * TOKENS * 4 * 2 * config.text_config.moe_intermediate_size
    assert ("only guessed" in caplog.text) != can_count


def test_the_count_follows_tensors_whose_sizes_depend_on_values() -> None:
    scores = torch.empty(100, 4, device="meta")
    with StorageCounter() as storages:
        chosen = scores.argmax(1)
        rows = [scores[chosen == expert] for expert in range(4)]
        del chosen
    assert storages.live == sum(x.nbytes for x in rows) == scores.nbytes


@pytest.mark.long
def test_quantized_experts_of_published_size_hide_no_scores_of_eager_attention(
    tmp_path, monkeypatch
) -> None:
    monkeypatch.setattr(meta_model, "fuse_attention_with_sinks", lambda model: None)
    todays.tokenizer_of("gpt-oss").save_pretrained(tmp_path)
    todays.published_config("gpt-oss", num_hidden_layers=2).save_pretrained(tmp_path)
    words = ["--model.dtype=nf4", "--lora.rank=2", "--data.pack=false"]
    model = Pretrained(settings(tmp_path, *words), 4000, ())
    scores = 64 * 4000**2 * 4  # of all heads, in float32
    assert model.estimate_activations(0, MicrobatchSpec(1, 4000)).held > scores


@pytest.mark.long
def test_a_loop_over_positions_is_counted_in_short_rows(tmp_path) -> None:
    saved.save(tmp_path)  # for its tokenizer
    config = transformers.MambaConfig(vocab_size=128, hidden_size=32, num_hidden_layers=2)
    transformers.MambaForCausalLM(config).save_pretrained(tmp_path)
    model = Pretrained(settings(tmp_path, "--data.pack=false"), 320, ())
    spy = mock.patch.object(BlockCounter, "count", autospec=True, side_effect=BlockCounter.count)
    with spy as count:
        estimate = model.estimate_activations(0, MicrobatchSpec(ROWS + 1, 320))
    assert all(call.args[1][0].shape[1] < 320 for call in count.call_args_list)
    assert 1 <= estimate.held / (ROWS + 1) / (kept_by_autograd(model) / ROWS) <= 1.1

"""A run gets the widest dtype that fits, or learns what would fit."""

from __future__ import annotations

import dataclasses

import pytest
import transformers

from tests.app.cli.test_plan import TIMES
from tests.app.train_line import read_arguments
from tests.models import saved, todays
from thinwire.app.config import by_name
from thinwire.app.config.choices import Recipe
from thinwire.app.config.config import ConfigError
from thinwire.app.planning.arrange.candidates import Constraints
from thinwire.app.planning.arrange.cards import parse_cards
from thinwire.app.planning.arrange.fitting import (
    fit_in_nf4,
    fit_to_memory,
    set_arithmetic,
    size_run,
)
from thinwire.app.planning.arrange.search import Search
from thinwire.app.planning.arrange.sites import Site, Sites
from thinwire.app.planning.estimate.card_times import estimate_block_times
from thinwire.app.planning.resolve.consistency import complete_config
from thinwire.app.tasks.pretrained.adapters import attention_targets
from thinwire.app.tasks.pretrained.meta_model import build_meta_model
from thinwire.app.tasks.registry import task_of

OPEN = Recipe()
GIVEN = Recipe(dtype="float32")


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory):
    """LoRA on 14 matrices of 4096 × 4096: 940 MB in float32, 470 in bfloat16, and 240 in int8."""
    folder = tmp_path_factory.mktemp("model")
    saved.save(folder)  # for its tokenizer; the plan reads no weights
    sizes = {"hidden_size": 4096, "intermediate_size": 4096, "num_hidden_layers": 2}
    config = transformers.LlamaConfig(**sizes, vocab_size=128, architectures=["LlamaForCausalLM"])
    config.save_pretrained(folder)
    options = [f"--model.path={folder}", f"--data.path={saved.chats(folder / 'a.jsonl')}"]
    options += ["--lora.rank=2", "--model.context=32", "--train.batch=2", "--nproc=1"]
    settings = complete_config(read_arguments(options))
    return settings, task_of(settings).load_data(settings)


def machine(memory: float) -> Sites:
    return Sites([Site("desk", memory=memory, times=TIMES[:2])], [[0.0]])


def test_an_open_dtype_becomes_the_widest_that_fits(run) -> None:
    assert fit_to_memory(*run, machine(700e6), Constraints(), OPEN).config.model.dtype == "bfloat16"


@pytest.mark.long_except("6")
@pytest.mark.parametrize("width", [6, 5, 4])
def test_below_int8_it_becomes_the_finest_that_fits_and_is_compared_with_nf4(run, width) -> None:
    in_int8 = size_run(*run, Recipe(dtype="int8"))
    search = Search(in_int8.work, machine(2e9), ())
    (need,) = search.balancer.rank_memory(search.find_closest_fit())
    # There is room for half a bit more than the codes, scales and kept columns of this width.
    sites = machine(need.total - 14 * 4096**2 * (8.3 - width - 0.55 - 0.5) / 8)
    fit = fit_to_memory(*run, sites, Constraints(), OPEN)
    assert fit.config.model.dtype == {6: "int6", 5: "int5", 4: "nf4"}[width]
    assert (fit_in_nf4(fit, *run, sites, Constraints(), OPEN) is None) == (width == 4)
    assert fit_in_nf4(fit, *run, sites, Constraints(), fit.recipe) is None


def test_a_given_dtype_that_does_not_fit_is_refused_with_one_that_would(run) -> None:
    advice = r"float32 weights.* 700 MB on desk\. It would fit with --model.dtype bfloat16, or with"
    with pytest.raises(ConfigError, match=advice + r" 2\d\d MB more memory"):
        fit_to_memory(*run, machine(700e6), Constraints(), GIVEN)


def test_a_refusal_names_more_machines_and_fewer_targets(run) -> None:
    with pytest.raises(ConfigError, match=r"more machines \(--nodes 2\) or fewer --lora.targets"):
        fit_to_memory(*run, machine(1e6), Constraints(), OPEN)


@pytest.mark.long
def test_adapters_leave_the_experts_alone_only_if_they_would_not_fit(tmp_path) -> None:
    """In NF4 the experts have 115 MB, and with 16 bytes a value their adapters have over 400."""
    saved.save(tmp_path)
    config = transformers.Qwen3MoeConfig(
        vocab_size=128, hidden_size=512, moe_intermediate_size=512, num_hidden_layers=2
    )
    config.architectures = ["Qwen3MoeForCausalLM"]
    config.save_pretrained(tmp_path)
    options = [f"--model.path={tmp_path}", f"--data.path={saved.chats(tmp_path / 'a.jsonl')}"]
    options += ["--lora.rank=32", "--lora.targets=all-linear", "--model.context=32", "--nproc=1"]
    settings = complete_config(read_arguments(options))
    data = task_of(settings).load_data(settings)
    fewer = attention_targets(build_meta_model(settings))
    assert fewer == "q_proj,k_proj,v_proj,o_proj"
    for memory, targets in ((400e6, fewer), (4e9, "all-linear")):
        found = fit_to_memory(
            settings, data, machine(memory), Constraints(), Recipe(fewer_targets=fewer)
        )
        assert found.config.lora.targets == targets


def test_the_arrangement_counts_the_kernel_and_the_allocator_of_a_site(run) -> None:
    work = fit_to_memory(*run, machine(2e9), Constraints(), GIVEN).work
    # The scores of short texts take less than the output that a fused kernel keeps.
    work = dataclasses.replace(work, extent=work.extent._replace(longest=256, largest=()))
    candidate = Search(work, machine(2e9), ()).find_closest_fit()

    def total(**facts) -> int:
        (need,) = Search(work, machine(2e9).replace_all(**facts), ()).balancer.rank_memory(
            candidate
        )
        return need.total

    assert total(math_attention=("bfloat16",)) == total()
    assert total(math_attention=("float32",)) > total()
    assert total(device="cuda:0", has_fixed_segments=True) > total(device="cuda:0")


@pytest.mark.parametrize(("precision", "is_mixed"), [("bf16", True), ("fp32", False)])
def test_a_given_precision_decides_on_autocast(precision: str, is_mixed: bool) -> None:
    config = by_name.build({"train.precision": precision})
    assert set_arithmetic(machine(1e9), config).sites[0].arithmetic.is_mixed is is_mixed


@pytest.mark.long
def test_an_embedding_stays_in_ram_only_where_that_saves_recomputing_or_a_narrower_dtype(tmp_path):
    """The embedding has 268 MB, and so has the head."""
    saved.save(tmp_path)
    sizes = {"hidden_size": 1024, "intermediate_size": 4096, "num_hidden_layers": 2}
    config = transformers.LlamaConfig(**sizes, vocab_size=65536, architectures=["LlamaForCausalLM"])
    config.save_pretrained(tmp_path)
    options = [f"--model.path={tmp_path}", f"--data.path={saved.chats(tmp_path / 'a.jsonl')}"]
    options += ["--lora.rank=2", "--model.context=32", "--train.batch=1", "--nproc=1"]
    settings = complete_config(read_arguments(options))
    data = task_of(settings).load_data(settings)
    work = fit_to_memory(settings, data, machine(2e9), Constraints(), GIVEN).work

    def closest(memory, fixed=Constraints(), **facts):  # noqa: B008  a tuple
        sites = machine(memory).replace_all(**{"device": "cuda:0"} | facts)
        search = Search(work, sites, (), fixed=fixed)
        candidate = search.find_closest_fit()
        return candidate, search.balancer.rank_memory(candidate)[0].total

    plain, need = closest(2e9)
    assert "train.offload_embeddings" not in plain.settings
    tight, less = closest(need - 1)
    assert tight.settings["train.offload_embeddings"]
    assert (tight.missing, tight.recompute, need - less) == (0, False, 4 * 65536 * 1024)
    assert closest(less, Constraints(offloads_tables=False))[0].missing
    assert closest(less, ram=200e6)[0].missing
    assert closest(less, device="mps")[0].missing
    card = machine(less).replace_all(device="cuda:0")
    assert fit_to_memory(settings, data, card, Constraints(), OPEN).config.model.dtype == "float32"


@pytest.mark.long
def test_linear_attention_takes_longer_on_a_card_without_its_kernels(run, tmp_path) -> None:
    layers = ["linear_attention", "full_attention"]
    todays.save("qwen3.5", tmp_path, num_hidden_layers=2, layer_types=layers)
    settings, data = run
    model = dataclasses.replace(settings.model, path=str(tmp_path))
    fit = size_run(dataclasses.replace(settings.draft(), model=model), data, GIVEN)
    (card,) = parse_cards("3060")
    fast = estimate_block_times(fit, card, "float32")
    plain = estimate_block_times(fit, card._replace(device="mps"), "float32")
    assert sum(plain[0].sample) > sum(fast[0].sample)
    assert plain[1] == fast[1]

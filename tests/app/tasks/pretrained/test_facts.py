"""The facts of a model are found once, and the plans of a process share one model."""

import pytest

from tests.app.train_line import read_arguments
from tests.models import saved, todays
from thinwire.app.config.config import ConfigError
from thinwire.app.jobs.inputs import check_inputs
from thinwire.app.planning.estimate.work import make_per_block_config
from thinwire.app.planning.resolve.consistency import complete_config
from thinwire.app.tasks.base import MicrobatchSpec, share_models
from thinwire.app.tasks.pretrained import facts
from thinwire.app.tasks.pretrained.meta_model import build_meta_model
from thinwire.app.tasks.pretrained.model import Pretrained
from thinwire.app.tasks.registry import task_of
from thinwire.models import split


def configure(folder, *words, family="qwen3.5"):
    if not (folder / "base").exists():
        todays.save(family, folder / "base")
    data = saved.chats(folder / "chats.jsonl")
    paths = f"--model.path={folder / 'base'}", f"--data.path={data}"
    lora = "--lora.rank=2", "--lora.targets=all-linear"
    return complete_config(read_arguments([*paths, *lora, "--nproc=2", *words]))


def forget_facts_and_forbid_models(monkeypatch):
    monkeypatch.setattr(facts, "_KNOWN", {})
    monkeypatch.delattr("transformers.PreTrainedModel.post_init")


@pytest.mark.long_except("qwen3.5")
@pytest.mark.parametrize("family", todays.FAMILIES)
def test_another_process_reads_the_same_facts_without_a_model(tmp_path, monkeypatch, family):
    config = configure(tmp_path, family=family)
    found = facts.load_facts(config, tmp_path, try_lora=True)
    assert found.flattening == split(build_meta_model(config), 2)[0].flattening
    forget_facts_and_forbid_models(monkeypatch)
    assert facts.load_facts(config, tmp_path) == found


def test_cached_tokens_are_loaded_and_the_stages_checked_without_a_model(tmp_path, monkeypatch):
    config = configure(tmp_path)
    data = task_of(config).load_data(config, tmp_path)
    forget_facts_and_forbid_models(monkeypatch)
    assert task_of(config).load_data(config, tmp_path).sha256 == data.sha256
    with pytest.raises(ConfigError, match="a stage needs a block"):
        task_of(config).load_data(configure(tmp_path, "--pipeline.stages=64"), tmp_path)


def test_another_model_in_the_same_folder_has_its_own_facts(tmp_path):
    config = configure(tmp_path)
    assert facts.load_facts(config, tmp_path).vocab_size == 512
    todays.save("qwen3.5", tmp_path / "base", vocab_size=640)
    assert facts.load_facts(config, tmp_path).vocab_size == 640


@pytest.mark.long_except("--lora.targets=*")
@pytest.mark.parametrize(
    ("option", "message"),
    [
        ("--lora.targets=q_proj,nowhere", "no layer 'nowhere'"),
        ("--lora.modules-to-save=nowhere", "no layer 'nowhere'"),
        ("--lora.tokens=9999", "only 512 tokens"),
        ("--train.frozen=99", "nothing would be left to train"),
    ],
)
def test_bad_settings_of_the_model_are_refused_before_an_arrangement(tmp_path, option, message):
    config = configure(tmp_path, option)
    facts.load_facts(config, tmp_path, try_lora=True)
    with pytest.raises(ConfigError, match=message):
        check_inputs(config, tmp_path)


def describe_stages(model):
    tensors = [
        {name: (x.shape, x.requires_grad) for name, x in stage.named_tensors().items()}
        for stage in model.stages
    ]
    activations = model.estimate_activations(1, MicrobatchSpec(1, 16))
    return tensors, model.ties, model.boundary_numel(0), model.has_gradients(0), activations


@pytest.mark.long
@pytest.mark.parametrize("words", [(), ("--train.frozen=1", "--pipeline.cuts=1")])
@pytest.mark.parametrize("family", ["qwen3", "qwen3.5", "gemma4-e4b"])
def test_a_model_that_is_cut_again_has_the_stages_of_a_new_one(tmp_path, family, words):
    config = configure(tmp_path, "--train.recompute", *words, family=family)
    with share_models():
        by_block = Pretrained(make_per_block_config(config), 16, ())
        describe_stages(by_block)
        shared = Pretrained(config, 16, ())
    new = Pretrained(config, 16, ())
    assert (shared.module is by_block.module) == (not words)
    assert new.module is not shared.module
    assert describe_stages(shared) == describe_stages(new)

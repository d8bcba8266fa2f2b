"""A run's model is fixed when it starts, and is the same on all its machines."""

import json
import shutil
from pathlib import Path

import pytest
import torch
import transformers

from tests import forks
from tests.app.launch.test_finetune_torchrun import prepare as prepare_node
from tests.app.launch.test_finetune_torchrun import start_rank
from tests.app.tasks.pretrained.finetuning import finetune, prepare, summary_of
from tests.chaos import Cluster
from tests.models import saved
from tests.ports import reserve_port
from thinwire.app.config import by_name
from thinwire.app.config.config import ConfigError
from thinwire.app.data.record import Record
from thinwire.app.export import publish
from thinwire.app.planning.resolve.consistency import complete_config
from thinwire.app.runs import out_folder
from thinwire.app.runs.base_config import find_differing_entry
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.tasks.pretrained.base_model.kept_files import save_base_files
from thinwire.app.tasks.pretrained.base_model.provenance import check_adapter, make_card_metadata
from thinwire.app.tasks.pretrained.chats.template_defaults import add_defaults
from thinwire.app.tasks.pretrained.tokens import Tokenizer
from thinwire.app.train.checkpoint import base_model
from thinwire.models.files import INDEX

COMMIT = "0" * 40
ADAPTER = "adapter/adapter_model.safetensors"


def edit_json(path, **entries):
    path.write_text(json.dumps(json.loads(path.read_text()) | entries))


def edit_small_files(base):
    edit_json(base / "config.json", rms_norm_eps=0.5)
    template = base / "chat_template.jinja"
    template.write_text("one two " + template.read_text())


def score(home, *words):
    shown = forks.done("eval", *words, "--json", cwd=home).stdout
    return [entry["loss"] for entry in json.loads(shown)["scores"]]


def begin_run(folder, base, arguments=None, **settings):
    """Write what a run has before its first step, and return the settings that resume it."""
    values = {"model.path": str(base), "model.kind": "causal-lm", "lora.rank": 2} | settings
    config = by_name.build(values)
    folder.mkdir()
    out_folder.write_config(folder, config)
    RunInfo.create(folder)
    save_base_files(config, (), folder, arguments)
    return by_name.build(StoredRun(folder).read_values())


@pytest.mark.long
def test_edits_of_the_base_change_neither_scores_nor_further_training(tmp_path):
    prepare(tmp_path)
    finetune(tmp_path, "--steps=2", "--train.lr=0.01")
    shutil.copytree(tmp_path / "run", tmp_path / "unedited")
    shutil.copy(tmp_path / "chats.jsonl", tmp_path / "other.jsonl")
    before = score(tmp_path, "run", "other.jsonl", "--base")
    forks.done("finetune", "--resume=unedited", "--steps=4", cwd=tmp_path)
    edit_small_files(tmp_path / "base")
    assert score(tmp_path, "run", "other.jsonl", "--base") == before
    forks.done("finetune", "--resume=run", "--steps=4", cwd=tmp_path)
    assert len({(tmp_path / run / ADAPTER).read_bytes() for run in ("run", "unedited")}) == 1
    shown = finetune(tmp_path, "--steps=1", model="run", out="further")
    assert "was trained with another rms_norm_eps than config.json" in " ".join(shown.split())


@pytest.mark.long
@pytest.mark.timeout(300)
def test_a_new_machine_gets_the_files_of_the_run_instead_of_the_edited_ones(tmp_path):
    home = tmp_path / "first"
    home.mkdir()
    prepare(home)
    finetune(home, "--steps=2", "--train.lr=0.01")
    edit_small_files(home / "base")
    with Cluster(tmp_path) as cluster:
        words = ["eval", "run", "--nodes=2", "--address=127.0.0.1", "--codec=off", "--json"]
        first = cluster.typed("first", *words)
        cluster.completes(first, cluster.typed("second", "join", f"127.0.0.1:{cluster.port}"))
        (entry,) = json.loads(first.out.read_text())["scores"]
    assert entry["loss"] == pytest.approx(summary_of(cluster.run)["val_loss"], abs=1e-5)


def test_a_stored_run_writes_chats_without_the_defaults_that_it_has_added(tmp_path):
    base = Path(saved.save(tmp_path / "base"))
    template = add_defaults("{{ style }} {{ mood }} " + saved.TEMPLATE, {"style": "three"})
    (base / "chat_template.jinja").write_text(template)
    messages = [{"role": "user", "content": "one"}]
    original = transformers.AutoTokenizer.from_pretrained(base)
    expected = original.apply_chat_template(messages, add_generation_prompt=True)["input_ids"]
    config = begin_run(tmp_path / "run", base, {"mood": "two"})
    edit_small_files(base)
    chat = Record(messages, "line 1", path="chats.jsonl")
    assert Tokenizer.from_config(config).encode_prompt(chat, 1) == expected


def test_a_stored_tokenizer_is_corrected_by_the_id_of_its_base(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    name = "deepseek-ai/deepseek-coder-tiny"
    saved.save(Path(name))
    edit_json(Path(name, "tokenizer_config.json"), tokenizer_class="LlamaTokenizerFast")
    expected = transformers.AutoTokenizer.from_pretrained(name)("one two")["input_ids"]
    config = begin_run(Path("run"), name)
    Path("run/config.toml").write_text(f'model.path = "{name}"')
    assert Tokenizer.from_config(config).hf("one two")["input_ids"] == expected


@pytest.mark.parametrize(
    "recorded",
    [{}, {"digest": "of the shards"}, {"commit": COMMIT}, {"commit": COMMIT, "file": INDEX}],
)
def test_a_run_that_has_read_an_index_does_not_go_on_with_the_whole_file(recorded, tmp_path):
    base = Path(saved.save(tmp_path / "models--me--base/snapshots" / COMMIT))
    config = begin_run(tmp_path / "run", base, **{"data.path": saved.chats(tmp_path / "a.jsonl")})
    model = transformers.AutoModelForCausalLM.from_pretrained(base)
    with torch.no_grad():
        model.model.norm.weight += 1
    model.save_pretrained(tmp_path / "shards", max_shard_size="20KB")
    shutil.copytree(tmp_path / "shards", base, dirs_exist_ok=True)
    base_model.record_or_check_base(config, tmp_path / "run")
    base_model.check_base_unchanged(config, tmp_path / "run")
    RunInfo.update(tmp_path / "run", base=recorded, committed=1)
    with pytest.raises(ConfigError, match=r"trained on the weights of model\.safetensors\.index"):
        base_model.check_base_unchanged(config, tmp_path / "run")
    metadata = make_card_metadata("a", 1, recorded)
    publish.write_model_card(complete_config(config), "adapter", 1, tmp_path, metadata)
    with pytest.raises(ConfigError, match=r"the adapter .* was trained on the weights of"):
        check_adapter(str(tmp_path), str(base))


def test_a_run_of_all_weights_needs_its_base_until_it_has_a_checkpoint(tmp_path):
    base = Path(saved.save(tmp_path / "base"))
    folder = tmp_path / "run"
    config = begin_run(folder, base, **{"lora.rank": None})
    base_model.record_or_check_base(config, folder)
    saved.save(base, initializer_range=0.5)
    with pytest.raises(ConfigError, match="the base model has changed"):
        base_model.check_base_unchanged(config, folder)
    assert "the base model has changed" in base_model.describe_changed_base(config, folder)
    shutil.rmtree(base)
    assert StoredRun(folder).read_values()["model.path"] == str(base)
    RunInfo.update(folder, committed=1)
    resumed = by_name.build(StoredRun(folder).read_values())
    assert resumed.model.path == str(folder / "model")
    out_folder.write_config(folder, resumed)
    assert StoredRun(folder).read_config().model.path == str(base)


@pytest.mark.parametrize(
    ("changes", "is_kept", "entry"),
    [
        ({"transformers_version": "4.0"}, False, ""),
        ({"text_config": {"rope_theta": 1e6}}, True, "text_config.rope_theta"),
        ({"tie_word_embeddings": False}, False, "tie_word_embeddings"),
        ({"tie_word_embeddings": False}, True, ""),
    ],
)
def test_only_entries_that_change_a_model_count_as_a_difference(changes, is_kept, entry):
    config = {"tie_word_embeddings": True, "text_config": {"rope_theta": 1e4}}
    assert find_differing_entry(config, config | changes, is_kept) == entry


@pytest.mark.long_except("its weights differ")
@pytest.mark.parametrize("line", ["its weights differ", "its config.json differs in rms_norm_eps"])
def test_machines_with_different_models_are_refused(line, tmp_path):
    office = tmp_path / "office"
    prepare_node(office)
    cloud = shutil.copytree(office, tmp_path / "cloud")
    if "weights" in line:
        saved.save(tmp_path / "other", max_position_embeddings=1024)
        shutil.copy(tmp_path / "other/model.safetensors", cloud / "base")
    else:
        edit_json(cloud / "base/config.json", rms_norm_eps=0.5)
    port = reserve_port()
    with start_rank(0, office, port) as first, start_rank(1, cloud, port) as second:
        for rank in (first, second):
            shown = rank.communicate(100)[1]
            assert rank.returncode == 2, shown
            assert f"rank 1 has another model than rank 0: {line};" in shown
    assert not [*tmp_path.glob("*/run/*")]

"""The manifests and the tensor names of earlier checkpoints are migrated while they are read."""

import pytest
import torch
import transformers

from tests.models import todays
from thinwire.app.runs.migration import FORMAT, shards


def make_manifest(config, **journal):
    return {"format": 1, "step": 5, "config": config, "journal": {"clock": {"tokens": 9}} | journal}


@pytest.mark.parametrize(
    ("config", "number"),
    [("[data]\nseed = 0\n", 1), ("[data]\nrules = 8\n", 8), ('system = "a\\nrules = 8"\n', 1)],
)
def test_a_manifest_remembers_the_format_of_its_run(config, number):
    manifest = shards.migrate_manifest(make_manifest(config))
    assert (manifest["format"], shards.get_format(manifest)) == (FORMAT, number)
    assert shards.migrate_manifest(manifest) == manifest


def test_only_runs_before_530b505b_have_other_rules():
    manifests = [shards.migrate_manifest(make_manifest(f"rules = {n}")) for n in (9, 10)]
    assert [*map(shards.has_other_rules, [*manifests, {"format": FORMAT}])] == [True, False, False]


def test_an_early_journal_was_sound_and_processed_its_trained_tokens():
    journal = shards.complete_journal(make_manifest(""))["journal"]
    assert (journal["health"]["sound"], journal["clock"]["processed"]) == (5, 9)
    later = make_manifest("", health={"sound": 3}, clock={"tokens": 9, "processed": 20})
    assert shards.complete_journal(later)["journal"] == later["journal"]


def test_the_names_of_a_text_model_become_those_of_its_multimodal_model():
    config = todays.config_of("qwen3.5")
    with torch.device("meta"):
        text_model = transformers.AutoModelForCausalLM.from_config(config.text_config)
        whole = transformers.AutoModelForImageTextToText.from_config(config)
    expected = {name for name in whole.state_dict() if ".visual." not in name}
    assert {shards.name_language_model("qwen3_5", x) for x in text_model.state_dict()} == expected
    assert {shards.name_language_model("qwen3_5", name) for name in expected} == expected


def test_other_families_keep_their_names():
    assert shards.name_language_model("smolvlm", "model.text_model.norm") == "model.text_model.norm"

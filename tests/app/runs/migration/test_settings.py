"""Each step brings some settings of an earlier run to today's form.

``tests/released/`` shows with real runs that the results restore the models of their releases.
"""

import json

import pytest

from thinwire.app.config import by_name
from thinwire.app.runs.migration import FORMAT, effects
from thinwire.app.runs.migration.settings import migrate_settings

CAUSAL = {"model.kind": "causal-lm", "model.path": "base"}
LORA = CAUSAL | {"lora.rank": 2}


def migrate(settings, number, family="llama"):
    return by_name.build(migrate_settings(settings, number, family))


def test_today_s_settings_take_no_step():
    settings = LORA | {"model.dtype": "nf4", "lora.targets": "all-linear,lm_head"}
    assert migrate_settings(settings, FORMAT, "qwen3_5") == settings


def test_the_first_release_sums_tied_gradients_exactly():
    assert (migrate({}, 1).plan.tied, migrate({}, 2).plan.tied) == ("raw", None)


def test_a_feature_stays_off_unless_the_run_has_its_setting():
    config = migrate(CAUSAL, 8)
    assert (config.pipeline.share_prefix, config.plan.max_kl) == (False, None)
    assert migrate(CAUSAL | {"plan.max_kl": 0.5}, 8).plan.max_kl == 0.5


def test_a_head_stays_tied():
    assert [migrate(CAUSAL, number).model.may_untie_head for number in (2, 4)] == [False, True]


def test_experts_stay_unquantized():
    settings = LORA | {"model.dtype": "nf4"}
    assert [migrate(settings, n).model.quantizes_experts for n in (2, 4)] == [False, True]


@pytest.mark.parametrize(
    ("stored", "trained"),
    [
        ("all-linear,lm_head", "lm_head"),
        ("q_proj all-linear, v_proj", "q_proj,v_proj"),
        ("all-linear", "all-linear"),
        (".*(all-linear|q_proj) .*", ".*(all-linear|q_proj) .*"),
    ],
)
def test_all_linear_is_dropped_only_beside_other_names(stored, trained):
    assert migrate(LORA | {"lora.targets": stored}, 2).lora.targets == trained


def test_a_classifier_trains_no_other_layers_whole_than_it_has():
    settings = LORA | {"model.kind": "classifier", "lora.modules_to_save": "embeddings"}
    layout = json.loads(migrate(settings, 2).lora.layout)
    assert layout == {"modules_to_save": ["classifier", "embeddings", "score"]}
    assert migrate(settings, 4).lora.layout is None


def test_a_multimodal_model_keeps_the_targets_of_its_text_model():
    assert migrate(LORA, 2, "llama4").lora.targets == "all-linear"
    assert migrate(LORA | {"lora.targets": "k_proj"}, 2, "llama4").lora.targets == "k_proj"
    assert migrate(LORA, 2).lora.targets is None


def test_only_experts_that_were_quantized_twice_are_said_to_change():
    model = {"quantization_config": {"quant_method": "mxfp4"}}
    cases = [(6, "nf4", model), (8, "nf4", model), (6, "bfloat16", model), (6, "nf4", {})]
    found = [effects.list_model_effects(n, {"model.dtype": dtype}, x) for n, dtype, x in cases]
    assert [*map(len, found)] == [1, 0, 0, 0]


@pytest.mark.parametrize(
    ("settings", "model", "words"),
    [
        (CAUSAL | {"data.pack": True}, {}, "packed texts"),
        (CAUSAL, {"text_config": {"router_aux_loss_coef": 0.01}}, "load-balancing"),
        ({"model.kind": "classifier"}, {"pad_token_id": -1}, "padding token"),
    ],
)
def test_a_change_of_the_loss_is_named_for_the_runs_that_have_it(settings, model, words):
    assert words in effects.list_training_effects(2, settings, model)[0]
    assert words not in " ".join(effects.list_training_effects(4, settings, model))

"""Preference training beside TRL's ``DPOTrainer``. This is a part of the suite ``parity``.

Both take two steps of plain SGD on all pairs. In the second, policy and reference differ.
"""

import json

import peft
import pytest
import torch
import transformers
from trl import DPOConfig, DPOTrainer

from tests import parity
from tests.app import pooled_runs as runs
from tests.app.tasks.pretrained.test_preferences import CONTEXT, PAIRS, write_pairs
from thinwire.pipeline.single_process import process_group

LLAMA = "LlamaForCausalLM"
QWEN = "Qwen3_5ForConditionalGeneration"
RATE = 0.005  # With a larger one, the second step would magnify the rounding of the first.
METRICS = [
    *("loss", "grad_norm", "entropy", "mean_token_accuracy"),
    *("rewards/accuracies", "rewards/margins"),
    *(f"{x}/{side}" for x in ("rewards", "logps", "logits") for side in ("chosen", "rejected")),
]


def prepare(name, folder):
    parity.save(name, folder / "base")
    write_pairs(folder / "pairs.jsonl")
    return folder / "base"


def save_adapter(base, name, **settings):
    """Save an adapter as PEFT does, with values as after some training."""
    torch.manual_seed(0)
    model = parity.read(base, name)
    targets = [
        path
        for path, layer in model.named_modules()
        if type(layer).__name__ in ("Linear", "Conv1D", "FalconLinear")
        and not any(word in path for word in ("vis", "projector", "head", "embed_out", "router"))
    ]
    config = peft.LoraConfig(r=4, target_modules=targets, lora_dropout=0.1, **settings)
    adapted = peft.get_peft_model(model, config)
    with torch.no_grad():
        for parameter in adapted.parameters():
            if parameter.requires_grad:
                parameter.add_(torch.randn_like(parameter), alpha=0.05)
    adapted.save_pretrained(base.parent / "start")
    return base.parent / "start"


def train_ours(base, run, stages, *options):
    words = [
        *(f"--model.path={base}", f"--data.path={base.parent / 'pairs.jsonl'}", "--dpo"),
        *("--link.transport=memory", f"--pipeline.stages={stages}", "--link.rate=none"),
        *("--forward=raw", "--backward=raw", "--steps=2", "--data.validation=0"),
        *("--train.optimizer=sgd(momentum=0)", f"--train.lr={RATE}", "--train.weight_decay=0"),
        *("--train.schedule=constant", "--train.clip=0", f"--train.batch={PAIRS}"),
        *(f"--model.context={CONTEXT}", "--train.router-loss=0", *options),
    ]
    with process_group():
        assert runs.run(0, 1, words, str(run)).how == "complete"
    lines = map(json.loads, (run / "metrics.jsonl").read_text().splitlines())
    return [line for line in lines if "loss" in line]


def load_adapted(base, name, adapter):
    return peft.PeftModel.from_pretrained(parity.read(base, name), adapter, is_trainable=True)


def train_theirs(base, model, reference=None, **settings):
    steps = {"max_steps": 2, "learning_rate": RATE, "per_device_train_batch_size": PAIRS}
    config = DPOConfig(
        str(base.parent / "trl"),
        max_length=CONTEXT,
        lr_scheduler_type="constant",
        activation_checkpointing=False,
        router_aux_loss_coef=0.0,
        **parity.ONE_STEP | steps | settings,
    )
    trainer = DPOTrainer(
        model,
        reference,
        args=config,
        train_dataset=parity.rows_of(base.parent / "pairs.jsonl"),
        processing_class=transformers.AutoTokenizer.from_pretrained(base),
    )
    for key, parameter in model.named_parameters():
        if key.endswith("trainable_tokens_delta.default"):  # TRL's reference would lack these rows.
            parameter.register_hook(torch.zeros_like)  # PEFT would unfreeze them in each step.
            model.get_parameter(key.removesuffix("default") + "ref").data.copy_(parameter)
    trainer.train()
    return trainer.state.log_history[:2]


def select_adapter(model):
    """Return a module with the adapter's parameters. Ours also has unchanged rows of the head."""
    parameters = {
        key.replace(".", "/"): parameter
        for key, parameter in model.named_parameters()
        if ".default" in key and "lm_head.token_adapter" not in key
    }
    return torch.nn.ParameterDict(parameters)


def assert_same_training(base, name, ours, theirs, trained, start):
    # With this random model, TRL differs from itself by 2e-4 if it accumulates gradients.
    tolerance = 1e-3 if name.startswith("Gemma4") else 1e-4
    for our_step, their_step in zip(ours, theirs, strict=True):
        expected = {key: their_step[key] for key in METRICS if key in their_step}
        assert len(expected) >= len(METRICS) - 1  # The norm is logged only with clipping.
        assert {key: our_step[key] for key in expected} == pytest.approx(expected, tolerance, 1e-4)
    assert ours[1]["rewards/margins"] != 0
    found = load_adapted(base, name, parity.exported(base.parent / "run", "adapter"))
    parity.assert_same_step(*map(select_adapter, (found, trained, start)), tolerance)


def compare_continued(name, folder, stages, options=(), trl=None, **adapter_settings):
    base = prepare(name, folder)
    adapter = save_adapter(base, name, **adapter_settings)
    ours = train_ours(base, folder / "run", stages, f"--lora.adapter={adapter}", *options)
    trained = load_adapted(base, name, adapter)
    theirs = train_theirs(base, trained, **trl or {})
    assert_same_training(base, name, ours, theirs, trained, load_adapted(base, name, adapter))


@pytest.mark.parametrize("stages", [1, 3])
@pytest.mark.parametrize("name", [LLAMA, QWEN])
def test_a_continued_adapter_is_trained_as_by_trl(name, stages, tmp_path):
    compare_continued(name, tmp_path, stages)


@pytest.mark.parametrize("name", parity.LANGUAGE)
def test_a_new_adapter_is_trained_as_by_trl(name, tmp_path):
    base = prepare(name, tmp_path)
    options = "--lora.rank=4", "--lora.targets=all-linear"
    train_ours(base, tmp_path / "first", 1, *options, "--steps=1")
    adapter = parity.exported(tmp_path / "first", "adapter")

    def load_initial():
        model = load_adapted(base, name, adapter)
        with torch.no_grad():  # The first step changes only these, which began as zeros.
            for key, parameter in model.named_parameters():
                if "lora_B" in key:
                    parameter.zero_()
        return model

    adapter = adapter.rename(tmp_path / "start")
    ours = train_ours(base, tmp_path / "run", 3, *options)
    trained = load_initial()
    theirs = train_theirs(base, trained, parity.read(base, name))
    assert_same_training(base, name, ours, theirs, trained, load_initial())


@pytest.mark.parametrize("loss_type", ["hinge", "ipo", "sigmoid_norm"])
def test_the_other_losses_are_those_of_trl(loss_type, tmp_path):
    options = f"--train.loss-type={loss_type}", "--train.beta=0.3"
    compare_continued(LLAMA, tmp_path, 2, options, {"loss_type": [loss_type], "beta": 0.3})


@pytest.mark.parametrize("name", [LLAMA, QWEN])
@pytest.mark.parametrize(
    "option",
    [
        "--pipeline.share-prefix=false",
        "--pipeline.microbatches=2",
        "--pipeline.microbatch-tokens=40",
        "--train.recompute=true",
    ],
)
def test_the_layout_of_a_step_changes_nothing(name, option, tmp_path):
    compare_continued(name, tmp_path, 2, [option])


@pytest.mark.parametrize(
    "settings",
    [
        {"trainable_token_indices": [5, 6]},
        {"modules_to_save": ["lm_head"]},
    ],
    ids=str,
)
def test_the_reference_has_the_rows_and_the_head_of_the_adapter(settings, tmp_path):
    compare_continued("Qwen2ForCausalLM", tmp_path, 2, **settings)

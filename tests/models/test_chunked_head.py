"""A head in chunks gives the loss and the gradients of transformers, without whole logits."""

import peft
import pytest
import torch
import transformers
from torch.utils._python_dispatch import TorchDispatchMode

import thinwire as tw
from thinwire.pipeline import chunked_head
from thinwire.pipeline.single_process import process_group

VOCABULARY, ROWS, POSITIONS, CHUNK = 67, 4, 12, 5
SIZES = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2, "head_dim": 8}
SIZES |= {"num_attention_heads": 2, "num_key_value_heads": 2, "initializer_range": 0.3}
CASES = {
    "trained": ("llama", {}, None),
    "tied": ("llama", {"tie_word_embeddings": True}, None),
    "frozen": ("llama", {}, ["q_proj"]),
    "adapted": ("llama", {}, ["q_proj", "lm_head"]),
    "with a bias": ("phi", {}, None),
    "soft-capped": ("gemma2", {"final_logit_softcapping": 2.0}, None),
    "divided": ("granite", {"logits_scaling": 3.0}, None),
    "multiplied": ("cohere", {"logit_scale": 0.3}, None),
}


class Largest(TorchDispatchMode):
    """Notes the most positions that any tensor of logits has."""

    positions = 0

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = func(*args, **(kwargs or {}))
        if isinstance(result, torch.Tensor) and result.shape[-1:] == (VOCABULARY,):
            is_weight = result.shape == (SIZES["hidden_size"], VOCABULARY)
            self.positions = max(self.positions, 0 if is_weight else result.numel() // VOCABULARY)
        return result


def model_of(model_type, changes, targets):
    torch.manual_seed(1)
    config = transformers.AutoConfig.for_model(
        model_type, vocab_size=VOCABULARY, pad_token_id=0, **SIZES, **changes
    )
    model = transformers.AutoModelForCausalLM.from_config(config)
    lora = peft.LoraConfig(r=2, target_modules=targets, init_lora_weights=False)
    return peft.get_peft_model(model, lora).get_base_model() if targets else model


def batch():
    x = torch.randint(1, VOCABULARY, (ROWS, POSITIONS), generator=torch.Generator().manual_seed(2))
    labels = x.clone()
    labels[0, :4], labels[2:] = -100, -100  # the second micro-batch has nothing to learn
    return x, labels, torch.nn.functional.pad(labels[:, 1:], (0, 1), value=-100)


@pytest.mark.long_except("tied-Interleaved1F1B", "soft-capped-Interleaved1F1B")
@pytest.mark.parametrize("schedule", ["Interleaved1F1B", "InterleavedZeroBubble"])
@pytest.mark.parametrize("case", CASES)
def test_a_step_is_that_of_transformers(case, schedule, monkeypatch):
    monkeypatch.setattr(chunked_head, "LOGITS_A_CHUNK", CHUNK * VOCABULARY)
    whole, model, (x, labels, target) = model_of(*CASES[case]), model_of(*CASES[case]), batch()
    (expected := whole(x, labels=labels).loss).backward()
    stages = tw.split(model, 2)
    stages[1].chunk_head()
    with process_group():
        placed = [stage.on_pipeline(x[:2]) for stage in stages]
        built = tw.build_schedule(schedule, placed, 2, tw.TokenLoss())
        pipeline = tw.Pipeline(built, placed, tw.Plan("raw", "raw"), transport=tw.MemoryTransport())
        with Largest() as largest:
            found = pipeline.step(x, target=target, loss_scale=8.0), pipeline.eval(x, target=target)
        pipeline.close()
    assert largest.positions == CHUNK
    assert [result.loss for result in found] == pytest.approx([expected.item()] * 2, abs=1e-5)
    gradients = ({n: p.grad for n, p in m.named_parameters()} for m in (model, whole))
    torch.testing.assert_close(*gradients, atol=1e-5, rtol=0)
    torch.testing.assert_close(stages[1](stages[0](x)), whole(x).logits)  # outside a pipeline


def test_a_model_that_changes_its_logits_in_another_way_is_refused():
    model = model_of("granite", {"logits_scaling": 3.0}, None)
    (stage,) = tw.split(model, 1)
    model.config.logit_scale = 5.0  # which this model does not read
    with pytest.raises(ValueError, match="not those of its head alone"):
        stage.chunk_head()

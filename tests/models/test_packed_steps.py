"""Packed rows and router losses on real processes, against transformers on each text alone."""

import pytest
import torch

import thinwire as tw
from tests.models.families import LENGTH, made, tokens
from tests.models.test_checkpoints import mixtral
from thinwire.models.flattening.trial import Flattening
from thinwire.pipeline.engine import stages_of_rank

LENGTHS = torch.tensor([[5, 1, 6], [LENGTH, 0, 0], [3, 4, 0], [2, 0, 0]])
COEFFICIENT = 0.5


def targets():
    target = torch.full((len(LENGTHS), LENGTH), -100)
    for row, sizes, x in zip(target, LENGTHS.tolist(), tokens(len(LENGTHS)), strict=True):
        texts = x[: sum(sizes)].split([size for size in sizes if size])
        ignored = torch.tensor([-100])
        row[: sum(sizes)] = torch.cat([part for text in texts for part in (text[1:], ignored)])
    return target


def model_of(name):
    return (mixtral(router_aux_loss_coef=COEFFICIENT) if name == "Mixtral" else made(name)).train()


def expected(name):
    """Return loss, router loss and gradients of two micro-batches with a row for each text."""
    model, count = model_of(name), int((targets() != -100).sum())
    loss, aux_loss = 0, torch.zeros(())
    for sizes, rows in zip(LENGTHS.chunk(2), tokens(len(LENGTHS)).chunk(2), strict=True):
        pairs = zip(sizes.tolist(), rows, strict=True)
        texts = [text for own, x in pairs for text in x[: sum(own)].split(own) if len(text)]
        labels = torch.nn.utils.rnn.pad_sequence(texts, batch_first=True, padding_value=-100)
        routed = {"output_router_logits": True} if name == "Mixtral" else {}
        output = model(labels.clamp(min=0), attention_mask=(labels >= 0).long(), **routed)
        logits, following = output.logits[:, :-1].flatten(0, 1), labels[:, 1:].flatten()
        loss += torch.nn.functional.cross_entropy(logits, following, reduction="sum") / count
        aux_loss += output.aux_loss / 2 if routed else 0
    (loss + COEFFICIENT * aux_loss).backward()
    return loss.item(), aux_loss.item(), {key: p.grad for key, p in model.named_parameters()}


def step(rank, world_size, name, schedule, stages, flattens, loss_scale):
    model = model_of(name)
    model.gradient_checkpointing_enable()
    own = [tw.split(model, stages)[i] for i in stages_of_rank(schedule, rank, world_size, stages)]
    for stage in own:
        stage.balance_routers()
        if not flattens:
            stage.flattening = Flattening()
    placed = [stage.on_pipeline(tokens(2)) for stage in own]
    built = tw.build_schedule(schedule, placed, 2, tw.TokenLoss())
    pipeline = tw.Pipeline(built, placed, tw.Plan("raw", "raw"), deadline=20)
    for _ in range(2):
        model.zero_grad()
        given = {} if rank else {"lengths": LENGTHS}
        inputs = [] if rank else [tokens(len(LENGTHS))]
        result = pipeline.step(*inputs, target=targets(), loss_scale=loss_scale, **given)
        evaluated = pipeline.eval(*inputs, target=targets(), **given)
    pipeline.close()
    gradients = {key: p.grad for stage in own for key, p in stage.named_parameters()}
    return result, evaluated.loss, gradients


@pytest.mark.long_except("Mixtral-2-1F1B-2-False-None")
@pytest.mark.parametrize(
    ("name", "ranks", "schedule", "stages", "flattens", "loss_scale"),
    [
        ("LlamaForCausalLM", 3, "GPipe", 3, True, None),
        ("Mixtral", 3, "GPipe", 3, True, 64.0),
        ("Mixtral", 2, "1F1B", 2, False, None),
        ("Mixtral", 2, "ZBV", 4, True, None),
    ],
)
def test_a_packed_step_is_that_of_the_texts_alone(
    pool, name, ranks, schedule, stages, flattens, loss_scale
):
    loss, aux_loss, gradients = expected(name)
    found = pool.run(step, name, schedule, stages, flattens, loss_scale, world_size=ranks)
    for result, evaluated, own in found:
        assert [result.loss, evaluated] == pytest.approx([loss, loss], abs=1e-5)
        assert (result.aux_loss or 0) == pytest.approx(aux_loss, abs=1e-5)
        torch.testing.assert_close(own, {key: gradients[key] for key in own}, atol=1e-5, rtol=0)


def test_a_router_loss_is_refused_for_a_dense_model():
    (stage,) = tw.split(made("LlamaForCausalLM"), 1)
    with pytest.raises(ValueError, match="is not a mixture of experts"):
        stage.balance_routers(0.1)

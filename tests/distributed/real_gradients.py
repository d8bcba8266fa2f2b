"""The gradients of SmolLM2-135M under both kinds of links: ``make test-all SUITES=real-gradients``.

The first token of each row is an attention sink, whose huge activation has a tiny gradient.
With ``ARGS=-s``, the tests print the errors.
"""

from pydoc_data.topics import topics

import pytest
import torch
import transformers
from torch import nn
from torch.distributed import pipelining

import thinwire as tw

pytestmark = pytest.mark.timeout(900)

MODEL = "HuggingFaceTB/SmolLM2-135M"
CUT = 15
TOKENS = 512  # of a step, which has one micro-batch
#: Each step rounds anew, so the errors of several are averaged.
STEPS = 3
#: The codecs of the gradients, and the largest relative error of the weights' gradient under each.
CODECS = {"tokenwise:6": 0.025, "tokenwise:3.5": 0.1}


def compute_loss(logits, target):
    return nn.functional.cross_entropy(logits.flatten(0, 1), target.flatten())


def compute_error(tensors, exact):
    differences = [x - y for x, y in zip(tensors, exact, strict=True)]
    return nn.utils.get_total_norm(differences) / nn.utils.get_total_norm(exact)


def measure_errors(rank, world, positions):
    """Return the first stage's errors by codec, for each kind of links.

    They are those of the gradients of its weights, of the sinks, and of the other tokens.
    """
    model = transformers.AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    # The tied embedding has another way to its gradient, and later layers have exact gradients.
    model.requires_grad_(False).model.layers[:CUT].requires_grad_()
    weights = list(model.model.layers[:CUT].parameters())
    modules = tw.split(model, 2, [CUT, len(model.model.layers) - CUT])
    rows = TOKENS // positions
    ids = transformers.AutoTokenizer.from_pretrained(MODEL)(topics["types"][:20_000]).input_ids
    text = torch.tensor(ids[: rows * (positions + 1)]).view(rows, -1)
    tokens = text[:, :-1].contiguous()
    target = text[:, 1:].contiguous()
    received = []

    def watch_output(module, inputs, output):
        if output.requires_grad:
            output.register_hook(lambda gradient: received.append(gradient.clone()))

    def take_gradients():
        gradients = [x.grad for x in weights], [received[-1][:, 0]], [received[-1][:, 1:]]
        model.zero_grad()
        return gradients

    def average_errors(step):
        errors = torch.zeros(3)
        for _ in range(STEPS):
            step(*([] if rank else [tokens]), target=target)
            if rank == 0:
                errors += torch.stack(list(map(compute_error, take_gradients(), exact)))
        return (errors / STEPS).tolist()

    if rank == 0:
        modules[0].register_forward_hook(watch_output)
        compute_loss(modules[1](modules[0](tokens)), target).backward()
        exact = take_gradients()
    results = {}
    for codec in CODECS:
        stage = pipelining.PipelineStage(modules[rank], rank, world, torch.device("cpu"))
        schedule = pipelining.ScheduleGPipe(stage, 1, compute_loss)
        links = tw.compress_pipeline(schedule, "raw", codec)
        line = average_errors(schedule.step)
        links.close()
        stage = modules[rank].on_pipeline(tokens)
        schedule = tw.build_schedule("GPipe", [stage], 1, compute_loss)
        pipeline = tw.Pipeline(schedule, [stage], tw.Plan("raw", codec))
        results[codec] = line, average_errors(pipeline.step)
        pipeline.close()
    return results


@pytest.mark.parametrize("positions", [64, 512])
def test_the_one_line_has_the_errors_of_the_whole_pipeline(pool, positions):
    results, _ = pool.run(measure_errors, positions, timeout=800)
    for codec, both in results.items():
        for name, errors in zip(("compress_pipeline", "tw.Pipeline"), both, strict=True):
            shares = "weights {:.2%}, sinks {:.2%}, other tokens {:.2%}".format(*errors)
            print(f"{positions} tokens, {codec}, {name}: {shares}")
    for codec, (line, whole) in results.items():
        assert line[1:] == pytest.approx(whole[1:], rel=0.1)
        # A few values of the sinks decide this error, so it varies twofold from step to step.
        assert 0 < line[0] < min(2 * whole[0], CODECS[codec])

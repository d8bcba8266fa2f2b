"""The jobs for ``served_runs.run_job``: they time a token, and measure a long prompt."""

import contextlib
import statistics
import time

import peft
import torch
import transformers
from torch.utils._python_dispatch import _disable_current_modes

from tests.null_cuda import counted_runs
from tests.null_cuda.counter import Counter

ROUNDS = 25  # in each of which both sides generate a token
ANSWER = 2  # tokens after a long prompt; the second one extends the full cache
_SHARED = 3  # tokens with which all prompts begin, as those of a chat template do
_FIRST_WORD = 100  # Lower ids are special, and some of them stand for images.


def load_peer(folder, is_quantized):
    """Return a model of transformers with PEFT's adapters."""
    config = transformers.AutoConfig.from_pretrained(folder)
    options = counted_runs.make_peer_options(is_quantized)
    model = getattr(transformers, config.architectures[0]).from_pretrained(folder, **options)
    return peft.get_peft_model(model, counted_runs.make_peer_adapters()).eval()


@torch.no_grad()
def iter_peer_tokens(model, prompt):
    """Yield greedy tokens from a bare loop, which costs the host less than ``generate``."""
    cache = transformers.DynamicCache(config=model.config)
    ids = prompt[None]
    while True:
        logits = model(input_ids=ids.cuda(), past_key_values=cache, logits_to_keep=1).logits
        ids = logits.cpu().argmax(-1)
        yield int(ids)


def time_token(rank, figures, is_quantized):
    """Record the CPU time and the launches of a token, for thinwire and for PEFT in turns."""
    peer = load_peer(rank.folder / "model", is_quantized)
    adapted = counted_runs.list_adapted_layers(rank.stage)
    assert adapted == counted_runs.list_adapted_layers(peer), "the adapters differ"
    prompt = torch.arange(counted_runs.PROMPT)
    sides = {
        "thinwire": rank.generator.tokens(prompt, 3 + ROUNDS),
        "peft": iter_peer_tokens(peer, prompt),
    }
    for name, tokens in sides.items():
        next(tokens)
        next(tokens)  # The first token after the prompt compiles kernels.
        counter = Counter(rank.card)
        with counter.counting():
            next(tokens)
        figures[f"{name}_launches"] = counter.counts["launches"]
    seconds = {name: [] for name in sides}
    with _disable_current_modes():  # Simulating values would take longer than the calls.
        for _ in range(ROUNDS):
            for name, tokens in sides.items():
                start = time.process_time()
                next(tokens)
                seconds[name].append(time.process_time() - start)
    for name, tokens in sides.items():
        tokens.close()
        figures[f"{name}_ms"] = round(1e3 * statistics.median(seconds[name]), 1)
    # Other programs slow down both tokens of a round alike.
    ratios = [ours / theirs for ours, theirs in zip(*seconds.values(), strict=True)]
    figures["ratio"] = round(statistics.median(ratios), 3)


def answer_prompt(rank, length, number):
    """Let all ranks answer a prompt. Those with different numbers share only their beginning."""
    if rank.stage.stage_index:
        rank.generator.serve()
        return
    prompt = torch.full((length,), _FIRST_WORD + number)
    prompt[:_SHARED] = _FIRST_WORD
    assert len([*rank.generator.tokens(prompt, ANSWER)]) == ANSWER
    rank.generator.close()  # The other ranks return, so that they can measure each prompt too.


def measure_prompt(rank, figures, most, needs_values):
    """Record the memory, traffic and times of a prompt of ``most`` tokens, or of a full context.

    A model that ``needs_values``, as a router does, is timed with their simulation.
    """
    length = most if rank.context is None else min(most, rank.context - ANSWER)
    figures |= {"context": rank.context, "tokens": length}
    figures["usable_bytes"] = torch.cuda.mem_get_info()[0] + torch.cuda.memory_reserved()
    figures["loaded_bytes"] = torch.cuda.memory_allocated()
    answer_prompt(rank, 2 * _SHARED, 1)

    sent_before = rank.generator.sent_bytes
    torch.cuda.reset_peak_memory_stats()
    counter = Counter(rank.card)
    with counter.counting():
        answer_prompt(rank, length, 2)
    figures["peak_bytes"] = torch.cuda.max_memory_allocated()
    figures["sent_bytes"] = rank.generator.sent_bytes - sent_before
    figures["card_seconds"] = round(counter.counts["device_s"], 2)

    # Counting takes time, so another prompt is timed. It also meets the memory of a used server.
    with contextlib.nullcontext() if needs_values else _disable_current_modes():
        start = time.process_time()
        answer_prompt(rank, length, 3)
        figures["host_seconds"] = round(time.process_time() - start, 2)

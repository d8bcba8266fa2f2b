"""``thinwire generate`` and ``chat``: answer with the stages of a trained model, over its links."""

from __future__ import annotations

import contextlib
import statistics
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

import thinwire as tw
from thinwire.codecs.budget import BudgetCodec
from thinwire.config.config import Config, ConfigError
from thinwire.config.requests import GenerateRequest
from thinwire.models import TextGenerator, Token
from thinwire.tasks.base import GenerationSetup
from thinwire.tasks.registry import task_of
from thinwire.train import out_of_memory
from thinwire.train.answering import report_missing_cache
from thinwire.train.build import build_transports
from thinwire.train.checkpoint import weights
from thinwire.train.checkpoint.latest import find_checkpoint
from thinwire.train.checkpoint.resume import fetch_entries, first_replica_shards
from thinwire.train.checkpoint.run_folder import RunFolder
from thinwire.train.jobs import conversation
from thinwire.train.jobs.start import ProcessInfo
from thinwire.train.place import RankPlace
from thinwire.train.waiting import wait_for_all_ranks
from thinwire.utils.console import status_line
from thinwire.utils.console.screen import console, say, say_detail, waiting
from thinwire.utils.console.words import counted


def run_generation(
    config: Config,
    place: RankPlace,
    run_folder: RunFolder,
    request: GenerateRequest,
    process: ProcessInfo | None = None,
) -> dict[str, Any]:
    """Answer the prompt, or the messages on stdin, as a stream; returns the results on rank 0.

    Raises ConfigError if the run has no complete checkpoint, or its model can't generate text.
    """
    generation = prepare_generation(config, run_folder.folder, request)
    screen = console(to_stderr=True, quiet=run_folder.local_rank != 0)
    pulse = contextlib.nullcontext() if screen.quiet else status_line.pulsing(screen)
    with pulse, waiting(screen, "loading the model …"):
        module, switch_weights = _load_stage(config, place, run_folder, generation, request)
    transport, _, _ = build_transports(config, place)
    forward = config.plan.forward
    codec = request.codec or _choose_codec(forward, request.converses)
    local = generation.make_local_generator(request.temperature, request.top_p, request.seed)
    if local is None:
        report_missing_cache([module], screen)
    generator = local or TextGenerator(
        module,
        transport,
        codec,
        temperature=request.temperature,
        top_p=request.top_p,
        seed=request.seed,
        deadline=config.pipeline.first_deadline,
        processor_for=generation.processor_for,
    )
    if request.base:
        switch_weights(True)
    if request.converses:
        generator.keep_caches(switch_weights)

    def answer_prompt(prompt: Tensor, show: conversation.Show) -> dict[str, Any]:
        result = _generate_answer(generator, generation, request, prompt, show)
        return _summarize_answer(result, generator, config, codec)

    document: dict[str, Any] = {}
    if place.rank:
        say_detail(screen, "", "the model is loaded, and answers on the first machine")
        generator.serve()
    else:
        for note in generation.notes:
            say(screen, f"note: {note}")
        if request.converses:
            model = conversation.ChatModel(
                generation.encode_chat, answer_prompt, generator.switch_weights
            )
            marker = process.answering if process else None
            chat = conversation.Conversation(config, request, model, marker)
            document = chat.run_loop(run_folder.folder)
        else:
            document = _answer_single_prompt(generation, request, answer_prompt, config.json)
    generator.close()
    transport.close()
    return document


def prepare_generation(config: Config, folder: Path, request: GenerateRequest) -> GenerationSetup:
    """Return a run's model without weights. Raises ConfigError if it can't serve ``request``."""
    generation = task_of(config).build_generation(config, folder)
    if request.converses or request.system:
        generation.encode_chat(conversation.build_messages(request.system, ["Hello"]))
    return generation


def _load_stage(
    config: Config,
    place: RankPlace,
    run_folder: RunFolder,
    generation: GenerationSetup,
    request: GenerateRequest,
) -> tuple[Any, Callable[[int], None]]:
    """Load this rank's stage (collective).

    Returns:
        The stage, and a function that loads the base weights for 1, and the trained ones for 0.
    """
    latest, skipped = find_checkpoint(run_folder, place.rank, place.world_size)
    if latest is None:
        raise ConfigError(f"{run_folder.folder} has no complete checkpoint to generate with")
    if skipped and place.rank == 0:
        line = f"note: the model is that of step {latest.key.step}, since {'; '.join(skipped)}"
        say(console(to_stderr=True), line)
    timeout = config.pipeline.first_deadline
    with wait_for_all_ranks(timeout), out_of_memory.annotate_oom(place.device):
        (stage,) = generation.model.build_stages_on([place.rank], place.device)
    tensors = generation.model.named_tensors([stage])
    # Without adapters, the copies would be a second model.
    may_switch = config.lora.rank is not None and (request.base or request.converses)

    def copy_weights() -> dict[str, weights.Entry]:
        if not may_switch:
            return {}
        return {n: weights.Entry(x.detach().to("cpu", copy=True), {}) for n, x in tensors.items()}

    base = copy_weights()  # Adapters begin with values that change nothing.
    weights.copy_values(fetch_entries(tensors, first_replica_shards(latest), place.rank), tensors)
    tuned = copy_weights()
    return stage.eval(), lambda is_base: weights.copy_values(base if is_base else tuned, tensors)


def _answer_single_prompt(
    generation: GenerationSetup, request: GenerateRequest, answer: conversation.Answer, quiet: bool
) -> dict[str, Any]:
    """Answer the one prompt of ``thinwire generate``."""
    if request.system:
        messages = conversation.build_messages(request.system, [request.prompt])
        prompt = generation.encode_chat(messages)
    else:
        prompt = generation.encode(request.prompt, request.chat)
    unprinted = request.prompt if generation.continues and not request.chat else ""

    def print_piece(piece: str) -> bool:
        nonlocal unprinted
        if not quiet:
            print(unprinted + piece, end="", flush=True)
        unprinted = ""
        return True

    document = answer(prompt, print_piece) | {"prompt": request.prompt}
    if not quiet:
        say(console(to_stderr=False), f"\n\n{_format_timing(document)}")
    return document


def _choose_codec(forward: str, is_exact: bool = False) -> str:
    """Return the codec for the hidden states of a run that was trained with this scheme.

    With ``is_exact`` they are sent as they are, unless the scheme has become a part of the model.
    """
    if forward == "off" or (is_exact and not tw.scheme(forward).sparse):
        return "raw"
    stateless = tw.scheme(forward).stateless()
    # A single token has no others with which to share a budget.
    return "int8" if isinstance(stateless.codec_at(0), BudgetCodec) else str(stateless)


class _Answer:
    """The text generated so far.

    It is decoded together with the prompt, since some tokenizers drop the first space of a text.
    """

    def __init__(self, generation: GenerationSetup, prompt: Tensor) -> None:
        self._generation = generation
        self._prompt = prompt.tolist()
        self._prompt_chars = len(generation.decode(self._prompt))
        self.tokens: list[Token] = []
        self.prompt_tokens = 0
        self.has_ended = False
        self.first_bytes = 0  # sent for the first token, including the whole prompt

    @property
    def text(self) -> str:
        """The text after the prompt."""
        whole = self._generation.decode(self._prompt + [token.id for token in self.tokens])
        return whole[self._prompt_chars :]


def _generate_answer(
    generator: TextGenerator,
    generation: GenerationSetup,
    request: GenerateRequest,
    prompt: Tensor,
    show: conversation.Show,
) -> _Answer:
    """Generate the answer; text is shown once later tokens can't change it."""
    room = generation.max_length - len(prompt)
    if room < 1 or not len(prompt):
        raise ConfigError(
            f"the prompt has {len(prompt)} tokens, but the model takes 1 to "
            f"{generation.max_length - 1}, to leave room for the answer"
        )
    # A message is decoded alone, as a chat program does it before it sends the message back.
    is_joined = generation.continues and not request.converses
    answer = _Answer(generation, prompt if is_joined else prompt[:0])
    answer.prompt_tokens = len(prompt)
    ends = generation.stop_tokens(request.chat)
    generator.sent_bytes = 0
    shown = 0  # characters
    with contextlib.closing(generator.tokens(prompt, min(request.tokens, room), ends)) as tokens:
        for token in tokens:
            answer.tokens.append(token)
            answer.first_bytes = answer.first_bytes or generator.sent_bytes
            answer.has_ended = token.id in ends
            piece = answer.text.rstrip("\ufffd")[shown:]  # That stands for half a character.
            shown += len(piece)
            if not show(piece):
                break
    show(answer.text[shown:])
    return answer


def _summarize_answer(
    answer: _Answer, generator: TextGenerator, config: Config, codec: str
) -> dict[str, Any]:
    tokens = answer.tokens
    later = tokens
    sent = generator.sent_bytes
    if len(tokens) > 1:  # The first token is not typical, since it includes the whole prompt.
        later = tokens[1:]
        sent -= answer.first_bytes
    return {
        "text": answer.text,
        "tokens": len(tokens),
        "has_ended": answer.has_ended,
        "prompt_tokens": answer.prompt_tokens,
        "reused_tokens": generator.cached_positions if isinstance(generator, TextGenerator) else 0,
        "sent_bytes": generator.sent_bytes,
        "stages": config.num_stages,
        "codec": codec,
        "first_ms": round(1e3 * tokens[0].seconds, 1),
        "token_ms": round(1e3 * statistics.median(token.seconds for token in later), 1),
        "links_ms": round(1e3 * statistics.median(token.link_seconds for token in later), 1),
        "bytes_per_token": round(sent / len(later)),
        "threads": torch.get_num_threads(),
    }


def _format_timing(stats: dict[str, Any]) -> str:
    line = f"{counted(stats['tokens'], 'token')}: the first after {stats['first_ms']:,.0f} ms"
    if stats["tokens"] > 1:
        line += f", then {stats['token_ms']:,.0f} ms each"
    if stats["stages"] > 1:
        line += (
            f", of which {stats['links_ms']:,.0f} ms on the way through {stats['stages']} stages "
            f"and back ({stats['codec']}, {stats['bytes_per_token']:,} bytes a token from stage 0)"
        )
    return f"{line}."

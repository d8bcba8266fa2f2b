"""``thinwire generate`` and ``chat``: answer with the stages of a trained model, over its links."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import statistics
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import Any

import msgspec
import torch
from rich.console import Console

import thinwire as tw
from thinwire import ranks
from thinwire.app.config.config import (
    CAUSAL,
    KINDS,
    Config,
    ConfigError,
    LoraConfig,
    ResolvedConfig,
)
from thinwire.app.config.requests import GenerateRequest
from thinwire.app.data import image_chats
from thinwire.app.data.record import Record
from thinwire.app.generate import conversation, serve
from thinwire.app.generate.reply_printer import ReplyPrinter
from thinwire.app.planning import precision
from thinwire.app.planning.waiting import wait_for_all_ranks
from thinwire.app.runs import result
from thinwire.app.runs.checkpoint import weights
from thinwire.app.runs.checkpoint.latest import find_checkpoint
from thinwire.app.runs.run_folder import RunFolder
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.runs.stored_settings import has_learned_images
from thinwire.app.tasks.base import GenerationSetup
from thinwire.app.tasks.image_set import ImageSet
from thinwire.app.tasks.pretrained.generation import PretrainedGeneration, get_asker
from thinwire.app.tasks.registry import task_of
from thinwire.app.tasks.replies import ReplyReader
from thinwire.app.train import out_of_memory
from thinwire.app.train.answering import report_missing_cache
from thinwire.app.train.build import build_transports
from thinwire.app.train.checkpoint.loading import fetch_entries, first_replica_shards
from thinwire.app.train.first_weights import fetch_adapter
from thinwire.app.train.images import encode_images
from thinwire.app.train.place import RankPlace
from thinwire.app.train.process_info import ProcessInfo
from thinwire.models import TextGenerator, Token
from thinwire.models.generate import StageMemoryError
from thinwire.models.generate.messages import MAX_TOP_K, Sampling
from thinwire.models.generate.sampling import Constraint
from thinwire.models.linear_attention import compile_kernels
from thinwire.utils.console import status_line
from thinwire.utils.console.bar import Bar
from thinwire.utils.console.errors import blame
from thinwire.utils.console.screen import console, say, waiting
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
    request = _ask_as_trained(config, place, generation, request)
    pulse = contextlib.nullcontext() if screen.quiet else status_line.pulsing(screen)
    with pulse, waiting(screen, "loading the model …"):
        shown = _load_images(config, place, generation, request) if request.images else None
        module, switch_weights = _load_stage(config, place, run_folder, generation, request)
    transport, _, _ = build_transports(config, place)
    if run_folder.is_stand_in and not config.lora.adapter:  # There is no base to switch to.
        config = ResolvedConfig.freeze(config, lora=LoraConfig())
    codec = request.codec or _choose_codec(config.plan.forward)
    sampling = choose_sampling(generation, request)
    local = generation.make_local_generator(sampling)
    if local is None:
        report_missing_cache([module], screen)
    generator = local or TextGenerator(
        module,
        transport,
        codec,
        deadline=config.pipeline.first_deadline,
        processor_for=generation.processor_for,
    )
    if local is None:  # Even a single text is computed again after an overflow.
        generator.keep_caches(switch_weights)
        switch_weights = generator.switch_weights  # Each cache is marked with its weights.
        generator.follow_grammars(functools.partial(_make_constraint, generation))
        if sampling.temperature and not place.rank:
            generator.set_sampling(sampling)
    if request.base and not place.rank:
        switch_weights(True)

    def answer_prompt(prompt: list[int], show: conversation.Show) -> dict[str, Any]:
        answer = _generate_answer(generator, generation, request, prompt, show)
        return _summarize_answer(answer, generator, config, codec)

    document: dict[str, Any] = {}
    if place.rank:
        say(screen, "the model is loaded, and answers on the first machine")
        generator.serve()
    else:
        for note in generation.notes:
            say(screen, f"note: {note}")
        if request.converses:
            generation.max_length = _agree_on_context(generator, generation.max_length, screen)
            document = _converse(config, request, generation, generator, answer_prompt, process)
        else:
            document = _answer_once(generation, request, answer_prompt, config.json, shown)
    generator.close()
    transport.close()
    return document


def _ask_as_trained(
    config: Config, place: RankPlace, generation: GenerationSetup, request: GenerateRequest
) -> GenerateRequest:
    """Return a request with its prompt in the form of training, unless the user has chosen one."""
    # Only the first stage encodes the prompt.
    if request.chat is not None or place.rank or KINDS[config.model.kind] != CAUSAL:
        return request
    assert isinstance(generation, PretrainedGeneration)
    setup = generation.setup
    if setup.template and setup.chats:
        return dataclasses.replace(request, chat=True)
    if setup.template and setup.chats is None:
        note = "the prompt is continued as plain text; --chat puts it into the chat template"
        generation.notes = [*generation.notes, note]
    return dataclasses.replace(request, chat=False, prompt=setup.frame_question(request.prompt))


def _make_constraint(generation: GenerationSetup, grammar: str) -> Constraint:
    return get_asker(generation).vocabulary.make_constraint(grammar)  # Only now is that built.


def _converse(
    config: Config,
    request: GenerateRequest,
    generation: GenerationSetup,
    generator: TextGenerator,
    answer: conversation.Answer,
    process: ProcessInfo | None,
) -> dict[str, Any]:
    """Answer the server's orders or the user's messages, until there are no more."""
    if request.serves:
        has_base = config.lora.rank is not None
        serve.answer_orders(generator, has_base, generation.max_length)
        return {}
    asker = get_asker(generation)
    model = conversation.ChatModel(asker.encode_chat, answer, generator.switch_weights)
    marker = None
    if process is not None:
        marker = process.answering
        process.on_conversation()
    chat = conversation.Conversation(config, request, model, marker)
    document = chat.run_loop(conversation.choose_system_prompt(request, generation))
    return document | {"context": generation.max_length}


def _agree_on_context(generator: TextGenerator, max_length: int, screen: Console) -> int:
    """Return and announce how many tokens a conversation may have on these machines."""
    with waiting(screen, "trying how long a context fits …"):
        context = generator.agree_on_context(max_length)
    line = f"context: {counted(context, 'token')}"
    if context < max_length:
        line += f" of the model's {max_length:,}, since the free memory holds no more"
    say(screen, line)
    return context


def prepare_generation(config: Config, folder: Path, request: GenerateRequest) -> GenerationSetup:
    """Return a run's model without weights. Raises ConfigError if it can't serve ``request``."""
    generation = task_of(config).build_generation(config, folder)
    if has_learned_images(folder) and not request.images:
        note = "the model was tuned on images, but only thinwire generate --image FILE shows it one"
        generation.notes = [*generation.notes, note]
    if request.chat and not request.images:
        messages = conversation.build_messages(request.system or "", "Hello")
        get_asker(generation).encode_chat(messages)
    return generation


def choose_sampling(generation: GenerationSetup, request: GenerateRequest) -> Sampling:
    """Return the sampling that a request asks for, with the model's own values for the rest."""
    own = generation.sampling
    return Sampling(
        request.temperature,
        request.top_p or min(own.get("top_p") or 1.0, 1.0),
        request.seed,
        top_k=min(int(own.get("top_k", 0)), MAX_TOP_K),
        min_p=min(own.get("min_p", 0.0), 1.0),
    )


def encode_image_prompt(
    generation: GenerationSetup, request: GenerateRequest
) -> tuple[list[int], ImageSet]:
    """Return the tokens of a message with images, and these images. Raises ConfigError."""
    system = conversation.choose_system_prompt(request, generation)
    opening, *messages = conversation.build_messages(system, request.prompt)
    with blame("--image", ValueError):
        messages, _ = image_chats.place_images(messages, request.images)
        messages, files = image_chats.mark_images(messages, [Path()], "--image")
    images = generation.show_images(Record(messages, None, "the prompt", images=files))
    return get_asker(generation).encode_chat([opening, *messages], images=files), images


def _load_images(
    config: Config, place: RankPlace, generation: GenerationSetup, request: GenerateRequest
) -> list[int] | None:
    """Give the stages the request's images, and return the prompt on rank 0 (collective)."""
    prompt = None
    images = None
    with wait_for_all_ranks(config.pipeline.first_deadline):
        if place.rank == 0:
            prompt, images = encode_image_prompt(generation, request)
    sent = ranks.gather_json(images and dataclasses.asdict(images) | {"files": []})[0]
    images = images or msgspec.convert(sent, ImageSet)
    encode_images(config, images, range(len(images.table)), generation.model, place)
    return prompt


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
    latest, skipped = find_checkpoint(run_folder, place.rank, place.world_size, with_backup=True)
    if latest is None and not run_folder.is_stand_in:
        raise ConfigError(f"{run_folder.folder} has no complete checkpoint to generate with")
    if latest and place.rank == 0 and StoredRun(run_folder.folder).is_result_elsewhere:
        say(console(to_stderr=True), result.describe_step(run_folder.folder, latest.key.step))
    elif latest and skipped and place.rank == 0:
        line = f"note: the model is that of step {latest.key.step}, since {'; '.join(skipped)}"
        say(console(to_stderr=True), line)
    timeout = config.pipeline.first_deadline
    with wait_for_all_ranks(timeout), out_of_memory.annotate_oom(place.device):
        (stage,) = precision.load_stages(generation.model, [place.rank], config, place.device)
        precision.allow_lone_fallback(stage)
        compile_kernels([stage], trains=False)
    tensors = generation.model.named_tensors([stage])
    # Without adapters, the copies would be a second model.
    may_switch = config.lora.rank is not None and (request.base or request.converses)

    def copy_weights() -> dict[str, weights.Entry]:
        if not may_switch:
            return {}
        return {n: weights.Entry(x.detach().to("cpu", copy=True), {}) for n, x in tensors.items()}

    base = copy_weights()  # Adapters begin with values that change nothing.
    if latest:
        entries = fetch_entries(
            config, tensors, first_replica_shards(latest), place.rank, with_state=False
        )
        weights.copy_values(entries, tensors)
    elif config.lora.adapter:
        weights.copy_values(fetch_adapter(config, tensors, place.rank), tensors)
    tuned = copy_weights()
    return stage.eval(), lambda is_base: weights.copy_values(base if is_base else tuned, tensors)


def _answer_once(
    generation: GenerationSetup,
    request: GenerateRequest,
    answer: conversation.Answer,
    quiet: bool,
    with_images: list[int] | None,
) -> dict[str, Any]:
    """Answer the prompt of ``thinwire generate``, and show how long that has taken."""
    if with_images is not None:
        document = _answer_message(with_images, request, answer, quiet)
    elif request.chat:
        document = _answer_message(_encode_message(generation, request), request, answer, quiet)
    else:
        document = _continue_text(generation, request, answer, quiet)
    if not quiet:
        say(console(to_stderr=False), f"\n{_format_timing(document)}")
    return document | {"prompt": request.prompt}


def _encode_message(generation: GenerationSetup, request: GenerateRequest) -> list[int]:
    system = conversation.choose_system_prompt(request, generation)
    return get_asker(generation).encode_chat(conversation.build_messages(system, request.prompt))


def _answer_message(
    prompt: list[int], request: GenerateRequest, answer: conversation.Answer, quiet: bool
) -> dict[str, Any]:
    """Answer the prompt of ``thinwire generate``, as ``chat`` answers a first message."""
    printer = ReplyPrinter()

    def print_pieces(thought: str, text: str) -> bool:
        if not quiet:
            printer.write(thought, text)
        return True

    document = answer(prompt, print_pieces)
    if not quiet:
        printer.finish()
    if document["is_cut_in_thought"]:
        conversation.report_cut_reply(document, request.tokens)
    return document


def _continue_text(
    generation: GenerationSetup, request: GenerateRequest, answer: conversation.Answer, quiet: bool
) -> dict[str, Any]:
    """Continue the prompt of ``thinwire generate``."""
    unprinted = request.prompt if generation.continues else ""

    def print_piece(thought: str, text: str) -> bool:
        nonlocal unprinted
        if text and not quiet:  # Until then, the line may have a progress bar.
            print(unprinted + text, end="", flush=True)
            unprinted = ""
        return True

    document = answer(generation.encode(request.prompt), print_piece)
    if not quiet:
        print(unprinted)
    return document


def _choose_codec(forward: str) -> str:
    """Return the lossless codec, unless the run's scheme has become a part of its model."""
    if forward == "off" or not tw.scheme(forward).sparse:
        return "raw"
    return str(tw.scheme(forward).stateless())


@dataclasses.dataclass
class _Answer:
    """The tokens generated so far, in reply to a message or as the continuation of a text."""

    prompt_tokens: int
    reader: ReplyReader
    tokens: list[Token] = dataclasses.field(default_factory=list)
    has_ended: bool = False
    first_bytes: int = 0  # sent for the first token, including the whole prompt


def _generate_answer(
    generator: TextGenerator,
    generation: GenerationSetup,
    request: GenerateRequest,
    prompt: list[int],
    show: conversation.Show,
) -> _Answer:
    """Generate the answer; text is shown once later tokens can't change it."""
    room = generation.max_length - len(prompt)
    if room < 1 or not prompt:
        raise ConfigError(
            f"the prompt has {len(prompt)} tokens, but the model takes 1 to "
            f"{generation.max_length - 1}, to leave room for the answer"
        )
    if request.chat:
        ends: Collection[int] = get_asker(generation).setup.stop_tokens
        reader = get_asker(generation).read_reply(prompt)
    else:
        ends = generation.stop_tokens
        reader = ReplyReader(generation.decode, context=prompt if generation.continues else ())
    answer = _Answer(len(prompt), reader)
    generator.sent_bytes = 0
    bar = Bar("reading the prompt", len(prompt), console(to_stderr=True))
    sent = 0

    def report_progress(positions: int) -> bool:
        nonlocal sent
        bar.advance(positions - sent)
        sent = positions
        return show("", "")

    most = min(request.tokens, room)
    tokens = generator.tokens(torch.tensor(prompt), most, ends, progress=report_progress)
    with bar, contextlib.closing(tokens), _explain_memory():
        for token in tokens:
            if not answer.tokens:
                bar.advance(len(prompt))
            answer.tokens.append(token)
            answer.first_bytes = answer.first_bytes or generator.sent_bytes
            answer.has_ended = token.id in ends
            piece = reader.add_token(token.id)
            if not show(piece.thought, piece.answer):
                break
    if not answer.tokens:
        raise conversation.PromptStopped
    piece = reader.finish()
    show(piece.thought, piece.answer)
    return answer


@contextlib.contextmanager
def _explain_memory() -> Iterator[None]:
    try:
        yield
    except StageMemoryError as error:
        raise ConfigError(f"{error}; shorten the text, or free some memory") from None


def _summarize_answer(
    answer: _Answer, generator: TextGenerator, config: Config, codec: str
) -> dict[str, Any]:
    tokens = answer.tokens
    later = tokens
    sent = generator.sent_bytes
    if len(tokens) > 1:  # The first token is not typical, since it includes the whole prompt.
        later = tokens[1:]
        sent -= answer.first_bytes
    reply = answer.reader.reply
    return {
        "text": reply.answer,
        "thought": reply.thought,
        "tokens": len(tokens),
        "has_ended": answer.has_ended,
        "is_cut_in_thought": reply.is_thinking and not answer.has_ended,
        "prompt_tokens": answer.prompt_tokens,
        "reused_tokens": generator.cached_positions if isinstance(generator, TextGenerator) else 0,
        "sent_bytes": generator.sent_bytes,
        "stages": config.num_stages,
        "codec": codec,
        "seconds": round(sum(token.seconds for token in tokens), 4),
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

"""Writes the Modelfile with which Ollama imports a GGUF file.

Before 0.30, Ollama takes chat templates only in Go's syntax. For a Jinja template it guesses a
similar one of its own, which lacks a default system prompt for example, so the model's template is
translated here. Later releases prefer the file's Jinja template if only that has tools or thinking
(``shouldPreferChatTemplate`` in Ollama's ``server/images.go``). For Gemma 4 and Nemotron, every
release takes a renderer of its own instead of either template.
"""

from __future__ import annotations

import contextlib
import re
from pathlib import Path

from thinwire.app.export.gguf import BASE, MODELFILE
from thinwire.app.runs.chat_setup import ChatSetup
from thinwire.app.tasks.pretrained.chats.rendering import TemplateError
from thinwire.app.tasks.pretrained.chats.template import ChatTemplate
from thinwire.app.tasks.pretrained.tokens import Tokenizer

_MARK = "Xq7Zj"  # No template writes this text by itself.
#: The code of a Jinja template that has these features. The word "tools" may be part of a prompt.
_TOOLS = re.compile(r"""\{[%{][^%}'"]*\btools\b|tool_calls""")
_THINKING = re.compile(r"\[/?THINK\]|reasoning_content|enable_thinking")
_THOUGHT_END = "</think>"
#: This writes nothing. Ollama learns the tags from it, and then keeps thoughts out of the history.
_THOUGHT_TAGS = "{{ if false }}<think>{{ .Thinking }}</think>{{ end }}"
#: Three quotes at the end of a line end a value, and a Modelfile has no way to escape them.
_VALUE_END = re.compile(r'"""(?=[ \t]*[\r\n])')


def write_modelfile(
    path: Path,
    tokenizer: Tokenizer,
    setup: ChatSetup,
    family: str,
    bos: str,
    is_adapter: bool = False,
) -> list[str]:
    """Write a Modelfile beside the GGUF file ``path``, and return notes for the user.

    Args:
        path: The GGUF file.
        tokenizer: The run's tokenizer.
        setup: How the model is to be asked.
        family: The name of the architecture.
        bos: The text of the token that Ollama itself puts before a prompt, or an empty text.
        is_adapter: Whether that file holds an adapter, for a base in the file ``BASE``.
    """
    lines = [f"FROM ./{path.name}"]
    notes: list[str] = []
    stops = [tokenizer.hf.decode([token]) for token in setup.stop_tokens]
    if is_adapter:
        remark = "# FROM names a GGUF file of the base model, or that model's name in Ollama."
        lines = [remark, f"FROM ./{BASE}", f"ADAPTER ./{path.name}"]
    if setup.template is not None:
        template = tokenizer.template
        try:
            if family == "gemma4":
                lines += _choose_gemma_renderer(template, setup.system, notes)
            else:
                notes += list_template_notes(setup, family)
                lines.append(f'TEMPLATE """{_to_go_template(template, setup, bos, notes)}"""')
            stops.append(template.end_of_turn or "")  # It may consist of several tokens.
        except TemplateError as error:
            notes.append(f"for Ollama before 0.30, add a TEMPLATE to the Modelfile; {error}")
    if setup.system:
        lines.append(f'SYSTEM """{_to_modelfile_text(setup.system)}"""')
    # Ollama before 0.30 would otherwise penalize repetitions, which no other program does.
    sampling = dict(setup.sampling)
    sampling = {"repeat_penalty": sampling.pop("repetition_penalty", 1.0)} | sampling
    lines += [f"PARAMETER {name} {value}" for name, value in sampling.items()]
    for stop in filter(None, dict.fromkeys(stops)):
        quote = '"""' if re.search(r'["\n]', stop) else '"'
        lines.append(f"PARAMETER stop {quote}{stop}{quote}")
    path.with_name(MODELFILE).write_bytes("\n".join([*lines, ""]).encode())
    return notes


def list_template_notes(setup: ChatSetup, family: str) -> list[str]:
    """Return notes on what the translation lacks, and on releases of Ollama that do not take it."""
    named = setup.template if isinstance(setup.template, dict) else {}
    source = _get_default_template(setup)
    is_thinking_off = setup.arguments.get("enable_thinking") is False
    has_tools = bool(_TOOLS.search(source))
    features = ["tools"] if has_tools else []
    # Ollama separates thoughts between <think> tags, and those of gpt-oss.
    is_separated = _THOUGHT_END in source or family == "gpt-oss"
    if _THINKING.search(source) and not (is_separated or is_thinking_off):
        features.append("thinking")
    notes = []
    if family.startswith("nemotron_h"):
        advice = "; run it with --think=false" if is_thinking_off else ""
        notes.append(f"Ollama writes the prompts of Nemotron itself, and they may differ{advice}")
    elif features:
        notes.append(
            f"for {' and '.join(features)}, use llama-server, or Ollama 0.30 or later; the "
            "Modelfile's template, which earlier releases take, has only plain messages"
        )
    if not has_tools and "tool_use" in named:
        notes.append("for tools, use llama-server; Ollama does not read the template tool_use")
    if _to_modelfile_text(setup.system) != setup.system:
        notes.append(
            "a Modelfile can't hold all characters of the system prompt; its TEMPLATE restores "
            "them, but Ollama 0.30 or later may not use that"
        )
    return notes


def _get_default_template(setup: ChatSetup) -> str:
    if isinstance(setup.template, dict):
        return setup.template.get("default", "")
    return setup.template or ""


def _choose_gemma_renderer(template: ChatTemplate, system: str, notes: list[str]) -> list[str]:
    """Return the lines with which Ollama's renderer for Gemma 4 writes the template's prompts."""
    texts = _message_delimiters(template, "user", "assistant", "user", system=system)
    thinks = "<|think|>" in texts[0]
    empty_thought = "<|channel>thought\n<channel|>" if texts[-1].endswith("<channel|>") else ""
    # This is what the renderer writes, by model/renderers/gemma4.go.
    opening = ("<|think|>\n" if thinks else "") + _to_modelfile_text(system).strip()
    start = f"<bos><|turn>system\n{opening}<turn|>\n" if opening else "<bos>"
    to_answer = "<turn|>\n<|turn>model\n"
    to_question = "<turn|>\n<|turn>user\n"
    if texts != [f"{start}<|turn>user\n", to_answer, to_question, to_answer + empty_thought]:
        notes.append(
            "Ollama writes the prompts of Gemma 4 itself, and not quite as this model was trained; "
            "llama-server does"
        )
    # Ollama turns thinking on if the parser has it, and guesses the renderer from the model's size.
    return [
        f"RENDERER {'gemma4-large' if empty_thought else 'gemma4-small'}",
        f"PARSER {'gemma4' if thinks else 'gemma4-no-thinking'}",
    ]


def _to_go_template(template: ChatTemplate, setup: ChatSetup, bos: str, notes: list[str]) -> str:
    """Return a Go template that writes the same texts around system, user and assistant messages.

    Raises:
        TemplateError: These texts depend on more than the roles of neighbouring messages.
    """
    turn = ("user", "assistant")
    start, to_answer, to_question, prompt = _message_delimiters(template, *turn, "user")
    turns = [to_answer, to_question, to_answer, to_question, prompt]
    if _message_delimiters(template, *turn, *turn, "user") != [start, *turns] or (
        _message_delimiters(template, "user") != [start, prompt]
    ):
        raise TemplateError("the chat template writes each turn in another way")
    before, after = start, "\n\n"  # Without a system role, the text opens the first question.
    with contextlib.suppress(TemplateError):
        before, after, _ = _message_delimiters(template, "system", "user")
        if _message_delimiters(template, "system", *turn, *turn, "user") != [before, after, *turns]:
            notes.append("Ollama writes the system prompt only at the beginning of a long chat")
    if not start.startswith(bos):
        notes.append(
            f"llama.cpp and Ollama begin a chat with {bos}, and the chat template does not"
        )
    opening = f"{_escape(before.removeprefix(bos))}{{{{ .System }}}}{_escape(after)}"
    with contextlib.suppress(TemplateError):
        # The template may trim the trained system prompt or obey a switch in it, and the Modelfile
        # may lack some of its characters.
        trained, *others = _message_delimiters(template, *turn, "user", system=setup.system)
        stored = _to_modelfile_text(setup.system)
        if setup.system:
            to_answer, to_question, prompt = others
        if setup.system and trained != before + stored + after:
            opening = (
                f"{{{{ if eq .System {_to_go_string(stored)} }}}}"
                f"{_escape(trained.removeprefix(bos))}{{{{ else }}}}{opening}{{{{ end }}}}"
            )
    may_think = _THOUGHT_END in _get_default_template(setup) and _THOUGHT_END not in prompt
    return (
        f"{{{{ if .System }}}}{opening}"
        f"{{{{ else }}}}{_escape(start.removeprefix(bos))}{{{{ end }}}}\n"
        "{{- range $i, $_ := .Messages }}{{ $last := eq (len (slice $.Messages $i)) 1 }}\n"
        '{{- if eq .Role "user" }}{{ .Content }}'
        f"{{{{ if $last }}}}{_escape(prompt)}{{{{ else }}}}{_escape(to_answer)}{{{{ end }}}}\n"
        '{{- else if eq .Role "assistant" }}'
        f"{_THOUGHT_TAGS if may_think else ''}{{{{ .Content }}}}"
        f"{{{{ if not $last }}}}{_escape(to_question)}{{{{ end }}}}\n"
        "{{- end }}{{ end }}"
    )


def _message_delimiters(template: ChatTemplate, *roles: str, system: str = "") -> list[str]:
    """Return the texts before, between and after messages of these roles in a prompt.

    The first text includes the prompt ``system``, if there is one.
    """
    messages = [{"role": role, "content": _MARK} for role in roles]
    if system:
        messages.insert(0, {"role": "system", "content": system})
    texts = template.render(messages, prompt=True).split(_MARK)
    if len(texts) != len(roles) + 1:
        raise TemplateError("the chat template does not write each message once")
    return texts


def _to_modelfile_text(text: str) -> str:
    """Return the nearest text that Ollama reads back from between triple quotes."""
    # Its parser drops the characters that are not printable, such as a no-break space.
    characters = []
    for character in text:
        if character.isprintable() or character in "\t\r\n":
            characters.append(character)
        elif character.isspace():
            characters.append(" ")
    return _VALUE_END.sub('"" "', "".join(characters))


def _escape(text: str) -> str:
    """Return a text as it is written in a Go template, in quotes if it could be misread."""
    if re.search(r'[{}"\r]', text) or _to_modelfile_text(text) != text:
        return f"{{{{ {_to_go_string(text)} }}}}"
    return text


def _to_go_string(text: str) -> str:
    """Return a string literal of Go that has only printable characters, and no quote inside."""
    escapes = {'"': r"\x22", "\\": r"\\", "\n": r"\n"}
    escapes |= {c: rf"\U{ord(c):08x}" for c in text if not c.isprintable() and c not in escapes}
    return '"' + text.translate(str.maketrans(escapes)) + '"'

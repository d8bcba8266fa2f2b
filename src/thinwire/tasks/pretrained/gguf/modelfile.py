"""Writes the Modelfile with which Ollama imports a GGUF file.

Before 0.30, Ollama takes chat templates only in Go's syntax. For a Jinja template it guesses a
similar one of its own, which lacks a default system prompt for example, so the model's template is
translated here. Later releases prefer the file's Jinja template if only that has tools or thinking
(``shouldPreferChatTemplate`` in Ollama's ``server/images.go``).
"""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Mapping, Sequence
from pathlib import Path

from thinwire.tasks.pretrained.chats import ChatTemplate, TemplateError
from thinwire.tasks.pretrained.gguf import BASE, MODELFILE

_MARK = "Xq7Zj"  # No template writes this text by itself.
#: The code of a Jinja template that has these features. The word "tools" may be part of a prompt.
_FEATURES = {
    "tools": re.compile(r"""\{[%{][^%}'"]*\btools\b|tool_calls"""),
    "thinking": re.compile(r"</?think>|\[/?THINK\]|reasoning_content|enable_thinking"),
}


def write_modelfile(
    path: Path, is_adapter: bool, template: ChatTemplate | None, bos: str, stops: Sequence[str]
) -> list[str]:
    """Write a Modelfile beside the GGUF file ``path``, and return notes for the user.

    Args:
        path: The GGUF file.
        is_adapter: Whether that file holds an adapter, for a base in the file ``BASE``.
        template: The model's chat template, if it has one.
        bos: The text of the token that Ollama itself puts before a prompt, or an empty text.
        stops: The texts that end an answer.
    """
    lines = [f"FROM ./{path.name}"]
    notes: list[str] = []
    if is_adapter:
        remark = "# FROM names a GGUF file of the base model, or that model's name in Ollama."
        lines = [remark, f"FROM ./{BASE}", f"ADAPTER ./{path.name}"]
    if template is not None:
        try:
            lines.append(f'TEMPLATE """{_to_go_template(template, bos, notes)}"""')
            stops = [*stops, template.end_of_turn or ""]  # It may consist of several tokens.
        except TemplateError as error:
            notes.append(f"for Ollama before 0.30, add a TEMPLATE to the Modelfile; {error}")
    for stop in filter(None, dict.fromkeys(stops)):
        quote = '"""' if re.search(r'["\n]', stop) else '"'
        lines.append(f"PARAMETER stop {quote}{stop}{quote}")
    path.with_name(MODELFILE).write_bytes("\n".join([*lines, ""]).encode())
    return notes


def missing_feature_notes(templates: Mapping[str, str]) -> list[str]:
    """Return notes on the features that the translation lacks, for templates by their GGUF keys."""
    default = templates.get("tokenizer.chat_template", "")
    features = [name for name, code in _FEATURES.items() if code.search(default)]
    notes = []
    if features:
        notes.append(
            f"for {' and '.join(features)}, use llama-server, or Ollama 0.30 or later; the "
            "Modelfile's template, which earlier releases take, has only plain messages"
        )
    if "tools" not in features and "tokenizer.chat_template.tool_use" in templates:
        notes.append("for tools, use llama-server; Ollama does not read the template tool_use")
    return notes


def _to_go_template(template: ChatTemplate, bos: str, notes: list[str]) -> str:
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
    return (
        f"{{{{ if .System }}}}{_escape(before.removeprefix(bos))}"
        f"{{{{ .System }}}}{_escape(after)}"
        f"{{{{ else }}}}{_escape(start.removeprefix(bos))}{{{{ end }}}}\n"
        "{{- range $i, $_ := .Messages }}{{ $last := eq (len (slice $.Messages $i)) 1 }}\n"
        '{{- if eq .Role "user" }}{{ .Content }}'
        f"{{{{ if $last }}}}{_escape(prompt)}{{{{ else }}}}{_escape(to_answer)}{{{{ end }}}}\n"
        '{{- else if eq .Role "assistant" }}{{ .Content }}'
        f"{{{{ if not $last }}}}{_escape(to_question)}{{{{ end }}}}\n"
        "{{- end }}{{ end }}"
    )


def _message_delimiters(template: ChatTemplate, *roles: str) -> list[str]:
    """Return the texts before, between and after messages of these roles in a prompt."""
    messages = [{"role": role, "content": _MARK} for role in roles]
    texts = template.render(messages, prompt=True).split(_MARK)
    if len(texts) != len(roles) + 1:
        raise TemplateError("the chat template does not write each message once")
    return texts


def _escape(text: str) -> str:
    """Return a text as it is written in a Go template, in quotes if it could be misread."""
    if not re.search(r'[{}"\r]', text):
        return text
    return "{{ " + json.dumps(text, ensure_ascii=False).replace('\\"', r"\x22") + " }}"

"""Describes a tokenizer in llama.cpp's terms: its tokens, its splitting rules and its stop tokens.

The description comes from the tokenizer that transformers has built, since a run trains with that
one, whether its files are ``tokenizer.json`` or SentencePiece's ``tokenizer.model``.
"""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Sequence
from typing import Any

from gguf import TokenType

from thinwire.app.config.config import ConfigError
from thinwire.app.tasks.pretrained.chats.rendering import TemplateError
from thinwire.app.tasks.pretrained.chats.template import ChatTemplate

_SPACE = "▁"  # SentencePiece writes this for a space.
_CONTRACTIONS = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)"
_LEAD, _BLANKS = r"[^\r\n\p{L}\p{N}]?", r"|\s*[\r\n]+|\s+(?!\S)|\s+"
_WORDS, _SIGNS = rf"{_CONTRACTIONS}|{_LEAD}\p{{L}}+|", r"| ?[^\s\p{L}\p{N}]+"
_MARKED_WORDS = rf"{_CONTRACTIONS}|{_LEAD}[\p{{L}}\p{{M}}]+|"  # Accents stay with their letters.
_MARKED_SIGNS = r"| ?[^\s\p{L}\p{M}\p{N}]+"
_UPPER, _LOWER = r"[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]", r"[\p{Ll}\p{Lm}\p{Lo}\p{M}]"
_CASED = (f"{_LEAD}{_UPPER}*{_LOWER}+", f"{_LEAD}{_UPPER}+{_LOWER}*")
_GPT2 = r"'s|'t|'re|'ve|'m|'ll|'d| ?\p{L}+| ?\p{N}+| ?[^\s\p{L}\p{N}]+|\s+(?!\S)|\s+"
_DIGIT, _DIGITS = r"\p{N}", r"\p{N}{1,3}"
#: The pre-tokenizers of llama.cpp, by the regular expressions that split a text one after another.
_PRE_TOKENIZERS = {
    (_GPT2,): "gpt-2",
    (_DIGIT, _GPT2): "smollm",
    (rf"{_WORDS}{_DIGITS}{_SIGNS}[\r\n]*{_BLANKS}",): "llama-bpe",
    (rf"{_WORDS}{_DIGIT}{_SIGNS}[\r\n]*{_BLANKS}",): "qwen2",
    (rf"{_MARKED_WORDS}{_DIGIT}{_MARKED_SIGNS}[\r\n]*{_BLANKS}",): "qwen35",
    (rf"{'|'.join(_CASED)}|{_DIGIT}{_SIGNS}[\r\n/]*{_BLANKS}",): "tekken",
    (
        "".join(f"{word}{_CONTRACTIONS}?|" for word in _CASED)
        + rf"{_DIGITS}{_SIGNS}[\r\n/]*{_BLANKS}",
    ): "gpt-4o",
}
#: llama.cpp has no list of stop tokens, but it ends an answer at the token in each of these roles.
_STOP_ROLES = ("eos", "eot", "eom", "fim_pad", "fim_rep", "fim_sep")
#: Gemma 4's marks of thoughts and tool calls. llama.cpp hides control tokens from its own parsers.
_PARSED_MARKS = re.compile(r'<\|?(channel|tool_call|tool_response)\|?>|<\|"\|>')
_UNKNOWN_SPLITTER = "has a pre-tokenizer that is not known here"


class Vocabulary:
    """A tokenizer as llama.cpp applies it.

    Args:
        tokenizer: A tokenizer of the transformers library.
        size: The number of rows of the model's embedding. The tokens are padded or cut to it.
        stops: The tokens that end an answer, besides the tokenizer's EOS token.
        template: The chat template, whose chats get their tokens rather than plain prompts.
        is_adapter: Whether llama.cpp will take the tokenizer from a file of the base instead.
        architecture: The name of the model's architecture in llama.cpp.

    Attributes:
        metadata: The description by its GGUF keys.
        stops: The texts of all stop tokens.
        bos: The text of the token that is put before every prompt, or an empty text.
        notes: The ways in which llama.cpp will differ from transformers.

    Raises:
        ConfigError: llama.cpp has no such tokenizer.
    """

    def __init__(
        self,
        tokenizer: Any,
        size: int,
        stops: Sequence[int | None],
        template: ChatTemplate | None = None,
        is_adapter: bool = False,
        architecture: str = "",
    ) -> None:
        self.notes: list[str] = []
        self._is_gemma4 = architecture == "gemma4"
        backend = getattr(tokenizer, "backend_tokenizer", None)
        self._rules = json.loads(backend.to_str()) if backend else {}
        if (kind := self._rules.get("model", {}).get("type", type(tokenizer).__name__)) != "BPE":
            raise _unsupported_error(f"is of the type {kind}, not BPE")
        self._normalizers = _flatten_tokenizer_steps(self._rules["normalizer"], "normalizers")
        self._splitters = _flatten_tokenizer_steps(self._rules["pre_tokenizer"], "pretokenizers")
        self._is_byte_level = any(step["type"] == "ByteLevel" for step in self._splitters)
        tokens, types = self._list_tokens(size, tokenizer.unk_token_id)
        values: dict[str, Any] = {"tokens": tokens, "token_type": types}
        if self._is_byte_level:
            values |= self._byte_level_metadata()
        else:
            values |= self._sentencepiece_metadata(tokens)
            values["add_space_prefix"] = self._choose_space_prefix(tokenizer, template, is_adapter)
        values |= self._special_token_metadata(tokenizer, size, stops)
        if self._is_gemma4 and not self._is_byte_level and not values["add_space_prefix"]:
            values |= self._gemma4_metadata(tokens)
        self.stops: list[str] = [tokenizer.decode([stop]) for stop in values["eos_token_ids"]]
        self.bos = tokens[values["bos_token_id"]] if values["add_bos_token"] else ""
        self.metadata = {f"tokenizer.ggml.{key}": value for key, value in values.items()}
        for step in self._normalizers:
            # Most text is in NFC already, and the other two steps write SentencePiece's spaces.
            if step["type"] != "NFC" and _SPACE not in (step.get("prepend"), step.get("content")):
                self.notes.append(f"llama.cpp leaves out the tokenizer's {step['type']} normalizer")

    def _list_tokens(self, size: int, unk_id: int | None) -> tuple[list[str], list[int]]:
        entries = {i: (text, TokenType.NORMAL) for text, i in self._rules["model"]["vocab"].items()}
        for index, (text, _) in entries.items():
            if not self._is_byte_level and re.fullmatch(r"<0x[0-9A-F]{2}>", text):
                entries[index] = text, TokenType.BYTE
        for added in self._rules["added_tokens"]:
            text = added["content"]
            kind = TokenType.CONTROL if added["special"] else TokenType.USER_DEFINED
            if self._is_gemma4 and _PARSED_MARKS.fullmatch(text):
                kind = TokenType.USER_DEFINED
            if not self._is_byte_level and not added["special"] and _SPACE in text:
                # llama.cpp finds and prints user-defined tokens literally, such as Gemma's indents.
                if added["normalized"] and self._normalizers:
                    text = text.replace(_SPACE, " ")
                else:
                    kind = TokenType.NORMAL
            entries[added["id"]] = text, kind
        if not self._is_byte_level and unk_id in entries:
            entries[unk_id] = entries[unk_id][0], TokenType.UNKNOWN
        rows = [entries.get(index, (f"[PAD{index}]", TokenType.UNUSED)) for index in range(size)]
        return [text for text, _ in rows], [int(kind) for _, kind in rows]

    def _read_merges(self) -> list[list[str]]:
        merges = self._rules["model"]["merges"]
        return [merge.split(" ") if isinstance(merge, str) else merge for merge in merges]

    def _byte_level_metadata(self) -> dict[str, Any]:
        patterns = tuple(filter(None, map(_pre_tokenizer_regex, self._splitters)))
        if (name := _PRE_TOKENIZERS.get(patterns)) is None:
            raise _unsupported_error(f"{_UNKNOWN_SPLITTER}, {json.dumps(patterns)}")
        if name == "llama-bpe" and not self._rules["model"].get("ignore_merges"):
            name = "smaug-bpe"  # It splits in the same way, but always follows the merges.
        if any(step.get("add_prefix_space") for step in self._splitters):
            self.notes.append("the tokenizer puts a space before a text, and llama.cpp does not")
        if not (merges := [" ".join(merge) for merge in self._read_merges()]):
            raise _unsupported_error("has no merges")
        return {"model": "gpt2", "pre": name, "merges": merges}

    def _sentencepiece_metadata(self, tokens: Sequence[str]) -> dict[str, Any]:
        steps = [*self._normalizers, *self._splitters]
        if not any(_SPACE in (step.get("replacement"), step.get("content")) for step in steps):
            raise _unsupported_error("is neither byte-level nor SentencePiece's")
        for step in self._splitters:  # Gemma splits at spaces after it has replaced them all.
            if step["type"] != "Metaspace" and step.get("pattern") != {"String": " "}:
                raise _unsupported_error(f"{_UNKNOWN_SPLITTER}, {step['type']}")
        if "<0xFF>" not in tokens:
            self.notes.append("the tokenizer has no byte tokens, so llama.cpp fails on new letters")
        # llama.cpp first joins the pair whose token has the highest score.
        merges, ranks = self._read_merges(), dict[str, int]()
        for rank, merge in enumerate(merges):
            ranks.setdefault("".join(merge), rank)
        scores = [-float(ranks.get(token, len(merges))) for token in tokens]
        return {"model": "llama", "pre": "default", "scores": scores}

    def _gemma4_metadata(self, tokens: Sequence[str]) -> dict[str, Any]:
        """Describe SentencePiece's tokens by their merges, as published files of Gemma 4 do."""
        values: dict[str, Any] = {"merges": [" ".join(merge) for merge in self._read_merges()]}
        # With this model, llama.cpp always adds BOS, and splits a text at its line breaks first.
        if not any("\n" in token and token.strip("\n") for token in tokens):
            values |= {"model": "gemma4", "pre": "gemma4", "add_bos_token": True}
        return values

    def _choose_space_prefix(
        self, tokenizer: Any, template: ChatTemplate | None, is_adapter: bool
    ) -> bool:
        """Return whether llama.cpp should put a space before a text and after each special token.

        It adds all of these spaces or none. A tokenizer may add only the first one, or none where
        the text has a space already, so the tokens of a chat decide.
        """
        steps = [*self._normalizers, *self._splitters]
        schemes = {step.get("prepend_scheme", step["type"]) for step in steps}
        if not schemes & {"Prepend", "first", "always"}:
            return False
        chats = [_count_added_spaces(tokenizer, text) for text in _render_probe_prompts(template)]
        if not chats:
            if "first" in schemes:
                self.notes.append(
                    "llama.cpp puts a space after each special token in a prompt, and the "
                    "tokenizer does not"
                )
            return True
        # The first question counts most, and the longer chat decides a tie.
        prefix = [chat.count(1) for chat in chats] > [chat.count(0) for chat in chats]
        if is_adapter and not prefix:
            self.notes.append(
                "a GGUF file of the base usually adds spaces that chats did not have in training; "
                "start llama.cpp with --override-kv tokenizer.ggml.add_space_prefix=bool:false"
            )
        elif not prefix:
            self.notes.append(
                "the tokenizer puts a space before a plain prompt, and for the sake of chats the "
                "file does not; begin such a prompt with a space"
            )
        if any(spaces != int(prefix) for chat in chats for spaces in chat):
            self.notes.append(
                "some tokens of a chat differ from those in training: llama.cpp and Ollama add a "
                "space both at its start and after each special token, or nowhere, and the "
                "tokenizer does neither"
            )
        return prefix

    def _special_token_metadata(
        self, tokenizer: Any, size: int, stops: Sequence[int | None]
    ) -> dict[str, Any]:
        ends = [i for i in dict.fromkeys([tokenizer.eos_token_id, *stops]) if i in range(size)]
        if len(ends) > len(_STOP_ROLES):
            self.notes.append(f"llama.cpp takes only the first {len(_STOP_ROLES)} stop tokens")
        marked = tokenizer("a", return_special_tokens_mask=True)
        begins = bool(marked["special_tokens_mask"][0])
        bos = marked["input_ids"][0] if begins else tokenizer.bos_token_id
        roles = {
            "bos": tokenizer.eos_token_id if bos is None else bos,  # The default is any token.
            "unknown": tokenizer.unk_token_id,
            "padding": tokenizer.pad_token_id,
            **dict(zip(_STOP_ROLES, ends, strict=False)),
        }
        return {f"{role}_token_id": i for role, i in roles.items() if i in range(size)} | {
            "eos_token_ids": ends,  # Ollama's own engine reads this list.
            "add_bos_token": begins,
            "add_eos_token": False,  # It would end a prompt before the answer.
        }


def _unsupported_error(reason: str) -> ConfigError:
    return ConfigError(f"the tokenizer can't be written as GGUF, since it {reason}; use --to hf")


def _render_probe_prompts(template: ChatTemplate | None) -> list[str]:
    """Return the prompts of a first and of a third question, as far as a template writes them."""
    turn = [{"role": role, "content": "a"} for role in ("user", "assistant")]
    prompts = []
    if template is not None:
        with contextlib.suppress(TemplateError):  # The Modelfile's note reports it.
            prompts.append(template.render(turn[:1], prompt=True))
            prompts.append(template.render([*turn, *turn, turn[0]], prompt=True))
    return prompts


def _count_added_spaces(tokenizer: Any, text: str) -> list[int]:
    """Return how many spaces the tokenizer puts before each text between special tokens."""
    marks = [mark for mark in tokenizer.get_added_vocab() if mark.strip(f" {_SPACE}")]
    marks.sort(key=len, reverse=True)
    pattern = "|".join(map(re.escape, marks)) or "(?!)"  # The latter matches nothing.
    ids = tokenizer(text, add_special_tokens=False)["input_ids"]
    spelled = "".join(tokenizer.convert_ids_to_tokens(ids))
    pairs = zip(re.split(pattern, text), re.split(pattern, spelled), strict=False)
    return [_leading_spaces(after) - _leading_spaces(before) for before, after in pairs if before]


def _leading_spaces(text: str) -> int:
    return len(text) - len(text.lstrip(f" {_SPACE}"))


def _flatten_tokenizer_steps(rule: Any, key: str) -> list[Any]:
    """Return the steps of a normalizer or a pre-tokenizer, which may be a nested sequence."""
    if rule is None:
        return []
    if key not in rule:
        return [rule]
    return [step for child in rule[key] for step in _flatten_tokenizer_steps(child, key)]


def _pre_tokenizer_regex(step: Any) -> str | None:
    """Return the regular expression whose matches a step isolates, or else the step's type."""
    if step["type"] == "ByteLevel":
        return _GPT2 if step.get("use_regex", True) else None
    if step["type"] == "Digits" and step["individual_digits"]:
        return _DIGIT
    if (step.get("behavior"), step.get("invert")) in (("Isolated", False), ("Removed", True)):
        pattern: str = step["pattern"].get("Regex", step["type"])
        return pattern.replace("\r", r"\r").replace("\n", r"\n")
    return str(step["type"])

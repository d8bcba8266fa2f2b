"""The usual names of table columns, and the plain spelling in which names are compared."""

from __future__ import annotations

import functools
import re

TEXTS = {
    *("text", "texts", "txt", "review", "reviews", "review text", "review body", "sentence"),
    *("content", "contents", "body", "comment", "comments", "comment text", "tweet", "tweet text"),
    *("message", "message text", "sms", "post", "document", "article", "story", "utterance"),
    *("passage", "paragraph", "abstract", "headline", "description", "transcript", "full text"),
    *("texte", "texto", "testo", "tekst", "текст", "文本", "内容", "テキスト", "본문"),
}
CHATS = {
    *("messages", "conversations", "conversation", "dialog", "dialogue", "dialogs", "dialogues"),
    *("chat", "chats", "turns"),
}
PROMPTS = {
    *("instruction", "instructions", "prompt", "question", "query", "problem", "user", "human"),
    *("user message", "user prompt", "input"),
    *("frage", "pregunta", "pergunta", "domanda", "вопрос", "问题", "質問", "질문"),
}
ANSWERS = {
    *("output", "completion", "response", "answer", "solution", "reply", "assistant", "gpt"),
    *("assistant message", "model response", "bot", "answers", "chosen", "preferred output"),
    *("antwort", "réponse", "respuesta", "resposta", "risposta", "ответ", "答案", "回答", "답변"),
}
CONTENTS = TEXTS | CHATS | PROMPTS
#: Names that only mean question and answer beside each other.
PAIRS = (
    *(("q", "a"), ("human", "ai"), ("input", "target"), ("inputs", "targets")),
    ("source", "target"),
)
REJECTED = {"rejected", "non preferred output"}
#: The chosen and the rejected answer of a preference pair.
PREFERENCES = (
    *(("chosen", "rejected"), ("preferred output", "non preferred output")),
    *(("chosen response", "rejected response"), ("response chosen", "response rejected")),
    *(("chosen answer", "rejected answer"), ("text chosen", "text rejected")),
)
#: ms-swift's columns, which take the place of the last answer of a chat, or of the whole chat.
REJECTED_RESPONSE, REJECTED_MESSAGES = "rejected response", "rejected messages"
CHOICES = {"choices", "options"}
HISTORIES = {"history"}
TOOLS = {"tools", "functions"}
TEMPLATE_ARGUMENTS = {"chat template kwargs"}  # as TRL has them
FURTHER = {"input", "context"}  # the context of an instruction or a question
SYSTEMS = {"system", "system prompt", "system message", "system instruction"}
LABELS = {
    *("label", "labels", "class", "classes", "class index", "class name", "class label", "y"),
    *("category", "categories", "sentiment", "target", "rating", "stars", "star rating", "score"),
    *("polarity", "topic", "intent", "emotion", "genre", "tag", "airline sentiment", "spam"),
    *("klasse", "kategorie", "classe", "catégorie", "étiquette", "clase", "categoría", "etiqueta"),
    *(
        "categoria",
        "etichetta",
        "kategoria",
        "метка",
        "класс",
        "категория",
        "标签",
        "类别",
        "ラベル",
    ),
}
#: The two texts that a classifier is given together.
TEXT_PAIRS = (
    *(("premise", "hypothesis"), ("question", "sentence"), ("question", "passage")),
    *(("query", "passage"), ("query", "document"), ("claim", "evidence"), ("text", "text pair")),
    *(
        (f"{name}{one}", f"{name}{other}")
        for name in ("sentence", "question", "text")
        for one, other in (("1", "2"), (" 1", " 2"), (" a", " b"))
    ),
)
GOLD = {"gold label", "true label", "is duplicate"}  # these go before other names of labels
GOOD = {"label", "kto tag", "desirable"}  # whether an answer is to be learned
IMAGES = {"image", "images", "image url", "image path"}
MEDIA = IMAGES | {"audio", "audios", "video", "videos"}
IMAGE_WORDS = re.compile(r"\b(image|img|picture|pic|photo|screenshot|file ?name)s?\b")
#: No question shows the images in such a column.
RESULT_WORDS = re.compile(r"\b(output|target|result|generated|edited)\b")
SOUND_AND_VIDEO_WORDS = re.compile(r"\b(audio|sound|video)s?\b")
TURNS = (
    "turn",
    "turn id",
    "turn index",
    "turn number",
    "message index",
    "order",
    "position",
    "seq",
    "sequence",
    "timestamp",
    "created at",
    "time",
)
PARTS = {"split", "set", "subset", "partition", "part", "usage", "data split"}


@functools.lru_cache(maxsize=1 << 16)
def fold_name(name: str) -> str:
    """Return a column's name without case, blanks and signs: ``reviewText`` is ``Review_text``."""
    parted = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", str(name))
    return " ".join(re.split(r"[\W_]+", parted)).strip().casefold()


@functools.lru_cache(maxsize=1 << 16)
def strip_number(name: str) -> str:
    """Return the plain name of a column that is one of several, as ``sentence1``."""
    return re.sub(r" ?([0-9]+| [ab])$", "", fold_name(name))


def is_usual(name: str) -> bool:
    """Return whether a column has one of the usual names of texts."""
    return strip_number(name) in TEXTS


def is_history(name: str) -> bool:
    """Return whether a column may hold all that an answer follows, if no question is beside it."""
    return fold_name(name).rpartition(" ")[2] in ("history", "context", "utterances")


def is_chat_id(name: str) -> bool:
    """Return whether a column says to which conversation a message belongs."""
    chats = "conversation|conv|chat|dialog|dialogue|session|thread|ticket|case"
    return re.fullmatch(rf"({chats})( ?(id|no|number|index))?", name) is not None

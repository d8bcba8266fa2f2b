"""By default, a run learns only answers that it has whole, with all the messages before them."""

import json

import pytest
import transformers

from tests.app.tasks.pretrained import marked
from tests.app.tasks.pretrained.finetuning import chat, write_rows
from tests.stories.dry import draw_batches
from tests.stories.log import list_texts
from tests.stories.verdicts import RefusedError

DROPPING = (
    "{% for m in messages if m.role != 'ROLE' %}<start> {{ m.role }} {{ m.content }}"
    "{% for call in m.tool_calls or [] %} {{ call.function.name }}{% endfor %}<end>{% endfor %}"
    "{% if add_generation_prompt %}<start> assistant {% endif %}"
)
CALL = {"type": "function", "function": {"name": "m5", "arguments": {}}}
CALLED = {"role": "assistant", "content": "", "tool_calls": [CALL]}


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    folder = marked.save_model(tmp_path_factory.mktemp("model"))
    config = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps(config | {"max_position_embeddings": 32}))
    return folder


def list_learned(model, folder, rows, *options):
    """Return the marks that ``finetune`` learns of these rows."""
    write_rows(folder / "rows.jsonl", rows)
    words = [str(model), "rows.jsonl", "--data.validation=0", *options]
    texts = list_texts(draw_batches(words, folder, is_large=False).log, "train")
    tokenizer = transformers.AutoTokenizer.from_pretrained(model)
    targets = [token for text in texts for token in text.targets if token >= 0]
    return {word for word in tokenizer.convert_ids_to_tokens(targets) if word.startswith("m")}


@pytest.mark.parametrize(
    "row",
    [
        {"prompt": chat("?", "m1") + chat("?", "m2")[:1], "completion": chat("?", "m2")[1:]},
        {"history": [["?", "m1"]], "instruction": "?", "output": "m2"},
        {"history": ["m1", "?"], "response": "m2"},
    ],
    ids=["prompt", "history", "no question"],
)
def test_an_answer_in_a_prompt_is_not_learned_beside_a_chat(row, model, tmp_path):
    rows = [row, {"messages": chat("?", "m3") + chat("?", "m4")}]
    assert list_learned(model, tmp_path, rows) == {"m2", "m3", "m4"}


def test_a_completion_without_a_prompt_is_learned_beside_others(model, tmp_path):
    rows = [{"prompt": "", "completion": "? m1 m2"}, {"prompt": "m3", "completion": "m4"}]
    assert list_learned(model, tmp_path, rows) == {"m1", "m2", "m4"}


@pytest.mark.parametrize("role", ["system", "tool"])
def test_a_chat_is_left_out_if_the_template_drops_one_of_its_messages(role, model, tmp_path):
    question, answer = chat("?", "m1")
    # The answer quotes the message, so the text of the chat has its words all the same.
    dropped = {"role": role, "content": "m1"}
    messages = (
        [dropped, question, answer] if role == "system" else [question, CALLED, dropped, answer]
    )
    (tmp_path / "template.jinja").write_text(DROPPING.replace("ROLE", role))
    rows = [{"messages": messages}, {"messages": chat("?", "m2")}]
    assert list_learned(model, tmp_path, rows, "--data.chat-template=template.jinja") == {"m2"}


def make_long_rows(count):
    """Return 40 chats, of which so many exceed the model's context."""
    return [{"messages": chat("?", f"m{k}" + " ?" * 40 * (k < count))} for k in range(40)]


def test_more_than_a_twentieth_of_cut_answers_are_refused(model, tmp_path):
    with pytest.raises(RefusedError, match=r"8% of the samples .* context of 32 tokens"):
        list_learned(model, tmp_path, make_long_rows(3))


@pytest.mark.parametrize(
    ("count", "options"),
    [(2, []), (40, ["--model.context=32"]), (40, ["--data.long-texts=truncate"])],
)
def test_few_answers_may_be_cut_and_the_user_may_cut_all(count, options, model, tmp_path):
    assert len(list_learned(model, tmp_path, make_long_rows(count), *options)) == 40

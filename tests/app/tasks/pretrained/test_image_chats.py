"""Stages that read images as ids compute what transformers computes from the pixels."""

import dataclasses
import itertools
import json
import shutil

import pytest
import torch
from PIL import Image

from tests.app.tasks.pretrained import image_runs
from tests.app.tasks.pretrained.image_runs import (
    ALIKE,
    MIXED,
    SAME,
    answer,
    ask,
    load_data,
    prepare,
)
from tests.models import seeing
from thinwire.app.config.config import ConfigError
from thinwire.app.config.spelling import KEPT
from thinwire.app.planning.resolve.images import suit_images
from thinwire.app.tasks.pretrained import sample_file
from thinwire.app.tasks.pretrained.image_chats.store import RowStore
from thinwire.app.tasks.registry import task_of
from thinwire.models.images import tower
from thinwire.models.images.table import FIRST_ID
from thinwire.models.images.trial import ImageTrial

TOGETHER = "--pipeline.microbatch_tokens=4096"  # The stages would get two chats one by one.
WAYS = {
    "prefix": (MIXED, "--train.recompute=true"),
    "packed": (MIXED, "--data.pack=true", "--train.examples=4"),
    "alone": (MIXED, "--pipeline.microbatches=4", "--pipeline.share_prefix=false"),
    "alike": (ALIKE, TOGETHER),
    "same": (SAME, TOGETHER),
}


@pytest.fixture
def new_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("THINWIRE_CACHE", str(tmp_path / "cache"))


@pytest.mark.long_except("qwen3_vl-prefix")
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("family", seeing.FAMILIES)
def test_a_step_has_the_gradient_of_transformers(tmp_path, family, way):
    chats, *options = WAYS[way]
    with image_runs.open_run(tmp_path, prepare(tmp_path, family, chats, *options)) as (run, model):
        error = image_runs.measure_gradient_error(tmp_path, run, model, chats)
        print(f"{family} {way}: {error:.1e}")
        assert error < 1e-4
        shared = [*itertools.chain(*run.microbatching.sharing.prefixes)]
        if way == "packed":
            image_runs.check_answers(tmp_path, run, model, chats)
        elif way != "alone":
            assert (max(shared) >= FIRST_ID) == (way == "same")


@pytest.mark.long
def test_each_turn_follows_the_history_that_a_chat_program_sends(tmp_path):
    chat = []
    for number, parts in enumerate([(0, "One?"), ("Two?", 2), (1, 0, "Three?")]):
        chat += [ask(*parts), answer(f"It is {number}.", reasoning_content=f"Hm {number}")]
    with image_runs.open_run(tmp_path, prepare(tmp_path, "qwen3_5", [chat])) as (run, model):
        assert int((run.data.train.tokens.branches > 0).sum()) == 2
        assert image_runs.measure_gradient_error(tmp_path, run, model, [chat]) < 1e-4


@pytest.mark.long
@pytest.mark.parametrize("family", ["qwen3_vl", "gemma3", "mistral3", "smolvlm"])
def test_several_turns_have_the_tokens_of_the_processor(tmp_path, family):
    chat = [
        ask("First", 0),
        answer("Uno"),
        ask(1),
        answer("Due"),
        ask(" ", 2, "\nx"),
        answer("Tre"),
    ]
    data = load_data(prepare(tmp_path, family, [chat]))
    tokens = data.train.tokens
    expected = image_runs.process(tmp_path, chat[:-1])["input_ids"][0]
    assert data.images.table.to_plain(tokens.ids)[: len(expected)].tolist() == expected.tolist()
    decode = seeing.load_processor(tmp_path / "model").decode
    learned = decode(tokens.ids[tokens.loss_mask], skip_special_tokens=True)
    assert "".join(learned.split()) == "UnoDueTre"


def test_the_marks_of_a_template_find_the_answers_behind_images(tmp_path):
    template = (
        "{% for m in messages %}{{ m.role }}:{% if m.role == 'assistant' %}{% generation %}"
        "{{ m.content[0].text }}{{ eos_token }}{% endgeneration %}{% else %}"
        "{% for x in m.content %}{{ '<image>' if x.type == 'image' else x.text }}{% endfor %}"
        "{% endif %}{% endfor %}{% if add_generation_prompt %}assistant:{% endif %}"
    )
    chat = [ask(0, "Tag?"), answer("An <image> tag"), ask("And", 1), answer("No")]
    data = load_data(prepare(tmp_path, "smolvlm", [chat], f"--data.chat_template={template}"))
    tokens = data.train.tokens
    tokenizer = seeing.load_processor(tmp_path / "model").tokenizer
    end = tokenizer.eos_token
    assert tokenizer.decode(tokens.ids[tokens.loss_mask]) == f"An <image> tag{end}No{end}"
    assert int((tokens.ids >= FIRST_ID).sum()) == data.images.table.num_tokens


@pytest.mark.long
@pytest.mark.parametrize("packs", ["false", "true"])
def test_no_cut_falls_inside_an_image(tmp_path, packs):
    chats = [[ask(0, "Well?"), answer("Yes"), ask(1, "And?"), answer("No")]]
    whole = load_data(prepare(tmp_path, "smolvlm", chats, "--data.loss=all")).train.tokens
    places = (whole.ids >= FIRST_ID).nonzero().flatten()
    assert not whole.loss_mask[places].any()
    second = int(places[places.diff().argmax() + 1])
    options = f"--model.context={int(places[-1])}", f"--data.pack={packs}"
    data = load_data(prepare(tmp_path, "smolvlm", chats, *options))
    assert data.train.tokens.ids.equal(whole.ids[:second])
    assert any("1 image cut off" in note for note in data.notes)


@pytest.mark.long
@pytest.mark.parametrize("family", seeing.UNFIT)
def test_a_model_that_does_not_fit_is_refused(tmp_path, family):
    with pytest.raises(ConfigError, match=r"can't be trained on images, by a trial on .* line 3"):
        load_data(prepare(tmp_path, family, MIXED, "--pipeline.stages=1"))


@pytest.mark.long
@pytest.mark.parametrize(
    ("family", "field"), [("qwen3_5", "steps"), ("gemma3", "ahead"), ("gemma4", "ahead")]
)
def test_the_trial_notices_a_wrong_layout(tmp_path, new_cache, monkeypatch, family, field):
    find_layout = ImageTrial.find_layout

    def as_words(*arguments):
        layout = find_layout(*arguments)
        plain = {"steps": [[1] * len(layout)], "ahead": [0] * len(layout)}
        return dataclasses.replace(layout, **{field: plain[field]})

    monkeypatch.setattr(ImageTrial, "find_layout", as_words)
    with pytest.raises(ConfigError, match="change more than their own tokens"):
        load_data(prepare(tmp_path, family, MIXED))


@pytest.mark.long
@pytest.mark.parametrize(
    ("option", "reason"),
    [
        ("--pipeline.cuts=3,5", "between its first 4 blocks"),
        ("--lora.targets=q_proj,qkv", "tower stays frozen"),
        ("--lora.targets=.*(visual.*fc1|q_proj)", "tower stays frozen"),
        ("--train.compile=eager", "doesn't go with images"),
    ],
)
def test_settings_that_images_do_not_allow_are_refused(tmp_path, option, reason):
    config = prepare(tmp_path, "qwen3_vl", MIXED, option)
    with pytest.raises(ConfigError, match=reason):
        suit_images(config, load_data(config))


@pytest.mark.long
@pytest.mark.parametrize(
    ("family", "low", "high", "seen"),
    [
        ("qwen3_vl", 400, 3600, "64 × 48"),  # whole tokens of 8 × 8 pixels
        ("mistral3", 400, 3600, "40 × 32"),  # The tower takes no longer side.
        ("smolvlm", 400, 3600, "10 tiles of 16 × 16"),  # three by three, and a thumbnail
        ("gemma4", 4480, 20000, "144 × 112"),  # at most 280 tokens of 8 × 8 pixels
    ],
)
def test_the_kept_processor_has_the_limit_of_the_run(tmp_path, family, low, high, seen):
    chat = [ask(3, "Big?"), answer("Yes")]
    seeing.draw_image(3, 270, 210).save(tmp_path / "3.png")
    lengths = []
    for limit in (low, high):  # The second run begins with the limited processor of the first.
        config = prepare(tmp_path, family, [chat], f"--data.max_pixels={limit}")
        data = load_data(config)
        task_of(config).save_base_files(config, data, tmp_path / str(limit))
        shutil.copytree(tmp_path / str(limit) / KEPT, tmp_path / "model", dirs_exist_ok=True)
        expected = image_runs.process(tmp_path, chat[:1])["input_ids"][0].tolist()
        ids = data.images.table.to_plain(data.train.tokens.ids)
        assert ids[: len(expected)].tolist() == expected
        assert load_data(config).images.options == {}
        lengths.append(len(expected))
    assert lengths[0] < lengths[1]
    (note,) = data.images.notes
    assert f"270 × 210 pixels is seen as {seen};" in note
    assert ("raise it" in note) == (family != "mistral3")


@pytest.mark.long
@pytest.mark.parametrize("options", [(), ("--data.max_pixels=20000", "--data.raise_pixels=false")])
def test_the_default_and_stored_runs_do_not_raise_the_limit_of_a_processor(tmp_path, options):
    assert load_data(prepare(tmp_path, "gemma4", ALIKE, *options)).images.options == {}


@pytest.mark.long
def test_encoding_resumes_with_the_images_that_are_missing(tmp_path, new_cache, monkeypatch):
    config = prepare(tmp_path, "gemma3", MIXED)
    store = RowStore(config, load_data(config).images)
    store.encode([0, 1], torch.device("cpu"))
    torn = next(store.folder.iterdir())
    whole = torn.read_bytes()
    torn.write_bytes(whole[:-9])
    calls = []
    capture = tower.capture_arguments
    monkeypatch.setattr(tower, "capture_arguments", lambda *x: calls.append(1) or capture(*x))
    with image_runs.open_run(tmp_path, config) as (run, _):
        assert run.encoding.encoded == len(calls) == 2
    assert torn.read_bytes() == whole


@pytest.mark.long
def test_an_image_that_was_encoded_as_opaque_is_encoded_again(tmp_path, new_cache):
    config = prepare(tmp_path, "gemma3", [[ask(x, "What?"), answer("That.")] for x in range(2)])
    Image.new("RGBA", (24, 24)).save(tmp_path / "0.png")
    images = load_data(config).images
    opaque = [dataclasses.replace(file, is_converted=False) for file in images.files]
    RowStore(config, dataclasses.replace(images, files=opaque)).encode([0, 1], torch.device("cpu"))
    store = RowStore(config, images)
    is_cached = {file.name: store.has_rows(number) for number, file in enumerate(images.files)}
    assert is_cached == {"0.png": False, "1.png": True}


@pytest.mark.long
def test_a_received_table_is_checked(tmp_path):
    data = load_data(prepare(tmp_path, "qwen3_vl", MIXED))
    path = tmp_path / "tokens"
    path.write_bytes(sample_file.to_bytes(data, with_tokens=True))
    assert sample_file.read_file(path).images.table == data.images.table
    assert b".png" not in path.read_bytes()
    numbers = json.dumps(data.images.table.layout_numbers).encode()
    path.write_bytes(path.read_bytes().replace(numbers, b"[0, 0, 7]"))
    with pytest.raises(ConfigError, match="layouts of the images are invalid"):
        sample_file.read_file(path, is_verified=True)

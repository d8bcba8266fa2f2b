"""The exports of a model with a vision tower keep its processor, and say how to ask on images."""

import json

import pytest
from PIL import Image
from transformers.image_utils import load_image

from tests import forks
from tests.app.export.exported_runs import export, train_on_chats
from tests.app.export.gguf_runs import save_todays_base
from tests.app.export.test_model_usage import execute
from tests.app.tasks.pretrained.image_runs import ALIKE, MIXED, answer, ask, load_data, prepare
from tests.models import seeing
from thinwire.app.config.spelling import KEPT
from thinwire.app.data.images import chat_files

pytestmark = pytest.mark.long
CONVERTER = """
import pathlib, shutil, sys
model, out = pathlib.Path(sys.argv[1]), sys.argv[sys.argv.index("--outfile") + 1]
assert "--mmproj" in sys.argv
assert (model / "model.safetensors").exists() and (model / "config.json").exists()
shutil.copy(model / "preprocessor_config.json", out)
"""


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    home = tmp_path_factory.mktemp("qwen")
    save_todays_base(home, "qwen3.5")
    run = train_on_chats(home)
    (run / KEPT / "preprocessor_config.json").write_text('{"size": 7}')
    (run / ".images.json").write_text("{}")
    return run


@pytest.fixture
def run(trained, tmp_path, monkeypatch):
    """The run, in a folder of its own that is all of PATH."""
    monkeypatch.setenv("PATH", str(tmp_path))
    (tmp_path / "run").symlink_to(trained)
    return tmp_path / "run"


@pytest.mark.parametrize("form", ["gguf", "gguf-adapter"])
def test_a_gguf_export_says_how_to_get_the_projector(form, run, capsys):
    out = export(run, form)
    modelfile = (out / "Modelfile").read_text()
    for text in ("".join(capsys.readouterr()), (out / "README.md").read_text(), modelfile):
        assert "has no vision tower" in text
        assert "convert_hf_to_gguf.py BASE_FOLDER --mmproj" in text
        assert any("llama-server" in line and "--mmproj" in line for line in text.splitlines())
    assert all(line.startswith("#") for line in modelfile.splitlines() if "mmproj" in line)


def test_the_converter_writes_the_projector_with_the_processor_of_the_run(run, capsys):
    run.with_name("convert_hf_to_gguf.py").write_text(CONVERTER)
    out = export(run, "gguf")
    projector = out / "mmproj-f16.gguf"
    assert projector.read_text() == '{"size": 7}'
    printed = capsys.readouterr().out
    assert f"-m {out / 'model-f16.gguf'} --mmproj {projector}\n" in printed
    assert "for Ollama, with text only" in printed


def test_a_failure_of_the_converter_is_a_note_and_leaves_no_projector(run, capsys):
    run.with_name("convert_hf_to_gguf.py").write_text(CONVERTER + "sys.exit('unknown tower')")
    out = export(run, "gguf")
    assert {path.name for path in out.iterdir()} == {"Modelfile", "README.md", "model-f16.gguf"}
    assert "unknown tower" in capsys.readouterr().err


def test_the_card_of_a_run_on_images_asks_with_the_processor_of_the_run(tmp_path, monkeypatch):
    seeing.save_model("gemma3", tmp_path / "base")
    run = train_on_chats(tmp_path, "--data.max-pixels=4096", system="Be brief.")
    (run / ".images.json").write_text("{}")
    file = run / KEPT / "processor_config.json"
    settings = json.loads(file.read_text())
    settings["image_processor"]["rescale_factor"] = 0.001
    file.write_text(json.dumps(settings))
    for form in ("hf", "adapter"):
        out = export(run, form)
        card = (out / "README.md").read_text()
        assert "4,096 pixels" in card
        assert "AutoModelForImageTextToText" in card
        assert "torchvision" in card
        # A 16-bit image for one form, and a half-transparent one for the other
        noise = seeing.draw_image(0, 60, 40).tobytes()
        Image.frombytes("I;16" if form == "hf" else "RGBA", (30, 20), noise).save(out / "image.png")
        variables = execute(card, out, monkeypatch)
        assert variables["processor"].image_processor.rescale_factor == 0.001
        assert "pixel_values" in variables["inputs"]
        trained = chat_files.decode_image(chat_files.inspect_image("image.png", [out], ""))
        assert variables["image"].tobytes() == trained.tobytes()


def test_a_note_counts_the_images_whose_colours_differ_in_transformers(tmp_path):
    chats = [[ask(number, "What?"), answer("That.")] for number in range(5)]
    config = prepare(tmp_path, "gemma3", chats)
    colours = [("RGBA", "#0000"), ("RGBA", "red"), ("I;16", 900), ("I;16", 200), ("LA", (9, 9))]
    differing = 0
    for number, (mode, colour) in enumerate(colours):
        path = tmp_path / f"{number}.png"
        Image.new(mode, (24, 24), colour).save(path)
        trained = chat_files.decode_image(chat_files.inspect_image(str(path), [tmp_path], ""))
        differing += trained.tobytes() != load_image(str(path)).tobytes()
    (note,) = load_data(config).images.notes
    assert differing == 3
    assert "in 3 images" in note


def test_training_further_on_text_keeps_the_pixel_limit(tmp_path):
    prepare(tmp_path, "gemma4", ALIKE)
    (tmp_path / "texts.jsonl").write_text(json.dumps({"messages": MIXED[1]}) + "\n")
    quick = ["--steps=1", "--nproc=1", "--train.examples=0", "--data.validation=0"]

    def type_line(*words):
        return forks.done(*words, cwd=tmp_path).stdout

    type_line("finetune", "model", "chats.jsonl", "--data.max-pixels=9000", "--out=one", *quick)
    type_line("finetune", "one", "texts.jsonl", "--data.max-pixels=0", "--out=two", *quick)
    type_line("finetune", "two", "texts.jsonl", "--out=three", *quick)
    type_line("export", "three", "--to=hf", "--out=merged")
    for name in ("three/adapter", "merged"):
        # A token has 8 × 8 pixels, so 140 are the most within the limit. The base has 70.
        assert seeing.load_processor(tmp_path / name).image_processor.max_soft_tokens == 140
        sample = json.loads(type_line("data", name, "chats.jsonl", "--json"))["samples"][0]
        assert 70 < sample["images"][0]["tokens"] <= 140

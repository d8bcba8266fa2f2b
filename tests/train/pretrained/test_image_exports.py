"""The exports of a model with a vision tower keep its processor, and say how to ask on images."""

import json

import pytest

from tests.models import seeing
from tests.train.pretrained.exported_runs import export, train_on_chats
from tests.train.pretrained.gguf_runs import save_todays_base
from tests.train.pretrained.test_model_usage import execute
from thinwire.config.stored_settings import KEPT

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
    assert f"-m {out / 'model-f16.gguf'} --mmproj {projector}\n" in capsys.readouterr().out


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
        seeing.draw_image(0, 30, 20).save(out / "image.png")
        variables = execute(card, out, monkeypatch)
        assert variables["processor"].image_processor.rescale_factor == 0.001
        assert "pixel_values" in variables["inputs"]

"""An optional package that fails on import does not stop the libraries that would import it."""

import importlib
import os
import subprocess
import sys

import pytest

from thinwire.utils import broken_packages

LIBRARY = """
import importlib.util
HAS_IT = importlib.util.find_spec("stale") is not None
if HAS_IT:
    from stale import name
"""


@pytest.fixture
def import_library(tmp_path, monkeypatch):
    """A function that imports a watched library beside a package, given the code of both."""
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(broken_packages, "_LIBRARIES", ("library",))
    monkeypatch.setattr(broken_packages, "_REQUIRED", {"library"})
    monkeypatch.setattr(broken_packages, "_faults", {})

    def import_both(library, package):
        (tmp_path / "library.py").write_text(library)
        (tmp_path / "stale.py").write_text(package)
        importlib.invalidate_caches()
        return importlib.import_module("library")

    yield import_both
    for name in ("library", "stale"):
        sys.modules.pop(name, None)


@pytest.mark.long_except("raise*")
@pytest.mark.parametrize("code", ["raise OSError('undefined symbol')", "import absent", "old = 1"])
def test_a_broken_package_looks_absent_and_is_named(code, import_library):
    assert not import_library(LIBRARY, code).HAS_IT
    (line,) = broken_packages.describe_faults()
    assert "pip install stale torch==" in line


def test_a_sound_package_stays(import_library):
    assert import_library(LIBRARY, "name = 1").HAS_IT
    assert not broken_packages.describe_faults()


@pytest.mark.parametrize("code", ["import absent", "1 / 0"])
def test_other_errors_of_a_library_hide_nothing(code, import_library):
    with pytest.raises((ImportError, ZeroDivisionError)):
        import_library(code, "")
    assert not broken_packages.describe_faults()


def test_a_broken_package_that_is_needed_is_an_import_error(import_library):
    with pytest.raises(ImportError, match="stale"):
        import_library("import stale", "raise OSError")


@pytest.mark.long
def test_transformers_and_peft_load_beside_broken_packages(tmp_path):
    for name in ("torchvision", "torchaudio", "torchao", "bitsandbytes"):
        (tmp_path / f"{name}.py").write_text("raise RuntimeError('built for another torch')")
        (tmp_path / f"{name}-9.0.dist-info").mkdir()
        (tmp_path / f"{name}-9.0.dist-info/METADATA").write_text(f"Name: {name}\nVersion: 9.0\n")
    code = (
        "import torch, transformers, thinwire, peft\n"
        "transformers.LlamaForCausalLM, transformers.Gemma3ForConditionalGeneration\n"
        "model = torch.nn.Sequential(torch.nn.Linear(2, 2))\n"
        "peft.get_peft_model(model, peft.LoraConfig(target_modules=['0']))"
    )
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(tmp_path), *sys.path])}
    subprocess.run([sys.executable, "-c", code], env=environment, check=True)


def test_bitsandbytes_is_imported_without_output_and_without_the_hubs_kernels(tmp_path):
    (tmp_path / "kernels.py").write_text("print('downloaded')")
    (tmp_path / "bitsandbytes.py").write_text(
        "import os\ntry:\n import kernels\nexcept ImportError:\n os.write(2, b'complaint')"
    )
    code = "import thinwire, bitsandbytes; print('later'); import kernels; exit('heard')"
    command = [sys.executable, "-c", code]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (done.stdout, done.stderr) == ("later\ndownloaded\n", "heard\n")

"""An underscore means that no other file uses a name, and marked members are not public."""

import inspect
from typing import ClassVar

import pytest

import thinwire as tw
from scripts import reference
from scripts.check_private_names import find_faults
from tests.released import interface
from thinwire.utils.internal import internal, is_internal

BASE = """
class Base:
    _size = 1
    def _work(self):
        self._done = True
    def _send(self): ...
"""


def lint(root, source, name="user.py"):
    package = root / "src/thinwire"
    package.mkdir(parents=True)
    (package / "base.py").write_text(BASE)
    (package / "__init__.py").write_text("from thinwire.base import Base")
    (package / name).write_text(source)
    return list(find_faults(root))


@pytest.mark.parametrize(
    ("source", "name"),
    [
        ("from thinwire.base import _helper", "_helper"),
        ("def f():\n    from thinwire.base import _helper as helper", "_helper"),
        ("from thinwire.base import Base\nclass A(Base):\n    def _work(self): ...", "_work"),
        ("from thinwire import Base as B\nclass A(B):\n    _size: int = 2", "_size"),
        ("from thinwire import base\nclass A(base.Base):\n    def f(self): self._done", "_done"),
    ],
)
def test_a_private_name_in_another_file_is_a_fault(source, name, tmp_path):
    (fault,) = lint(tmp_path, source)
    assert "user.py" in fault
    assert name in fault


def test_a_file_with_an_underscore_is_a_fault(tmp_path):
    (fault,) = lint(tmp_path, "", "_new.py")
    assert "_new.py" in fault


def test_hooks_own_names_and_the_internals_of_libraries_are_allowed(tmp_path):
    source = (
        "from torch.utils import _pytree\nfrom thinwire import Base, _torch_internals\n"
        "class A(Base):\n    def _send(self): self._own = 1"
    )
    assert lint(tmp_path, source, "_peft_internals.py") == []


def test_the_mark_is_found_on_each_kind_of_member_and_is_inherited():
    class Base:
        size: "Internal[int]"  # noqa: F821
        limit: "ClassVar[Internal[int]]" = 1  # noqa: F821
        name: ClassVar[str] = ""

        @internal
        def work(self): ...

        @property
        @internal
        def width(self): ...

        @staticmethod
        @internal
        def parse(): ...

        def step(self): ...

    class Child(Base):
        def work(self): ...

    names = ("size", "limit", "name", "work", "width", "parse", "step")
    assert [name for name in names if not is_internal(Child, name)] == ["name", "step"]


def test_snapshots_and_the_reference_skip_what_is_marked():
    assert inspect.getdoc(tw.Pipeline.locate_nonfinite)
    assert "thinwire.Pipeline.step" in interface.python()
    assert "thinwire.Pipeline.locate_nonfinite" not in interface.python()
    assert interface.parameters(tw.ModelStage.forward) == "self, *inputs, lengths=, cache=, hidden="
    pages = "".join(page.read_text("utf-8") for page in (reference.FOLDER / "api").glob("*.md"))
    assert "locate_nonfinite" not in pages
    assert "prefix_rows" not in pages

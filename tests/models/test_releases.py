"""Releases that are too old for pretrained models are named, with what to install."""

from __future__ import annotations

from importlib import metadata
from pathlib import Path

import pytest

import thinwire as tw
from tests.models import saved
from thinwire.app.config.by_name import build
from thinwire.app.config.config import ConfigError
from thinwire.app.tasks.registry import task_of
from thinwire.models.releases import OLDEST, describe_outdated


def test_installed_releases_will_do() -> None:
    assert describe_outdated() is None


@pytest.mark.parametrize("name", OLDEST)
def test_a_release_that_is_too_old_is_refused_with_what_to_install(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    version = metadata.version
    monkeypatch.setattr(metadata, "version", lambda n: "0.17.1" if n == name else version(n))
    says = rf"{name} 0\.17\.1 is too old .*; pip install '{name}>="
    model = saved.save(tmp_path)
    with pytest.raises(ValueError, match=says):
        tw.load(model, 0, 2)
    config = build({"model.path": model, "model.kind": "causal-lm", "data.path": "texts.txt"})
    with pytest.raises(ConfigError, match=says):
        task_of(config).check_config(config)

"""A run on a file in another encoding than UTF-8, from its start to its scores."""

import pytest

from tests import forks
from tests.models import saved


@pytest.mark.long
@pytest.mark.timeout(300)
def test_a_stored_run_asks_for_the_encoding_and_keeps_it(tmp_path):
    saved.encoder(tmp_path / "base")
    rows = "".join(f"{text} é,{'ab'[k % 2]}\n" for k, text in enumerate(saved.texts(30)))
    (tmp_path / "a.csv").write_text(f"text,label\n{rows}", "cp1252")
    (tmp_path / "other.csv").write_text("text,label\nred ü,a\ngreen,b\n", "utf-8")
    words = ["finetune", "base", "a.csv", "--model.kind=classifier", "--nproc=1", "--out=run"]
    forks.done(*words, "--steps=2", "--data.encoding=Windows-1252", cwd=tmp_path)

    # An earlier release has guessed the encoding, and has not stored it.
    settings = tmp_path / "run" / "config.toml"
    stored = settings.read_text()
    settings.write_text(stored.replace('encoding = "cp1252"\n', ""))
    resume = ["finetune", "--resume=run", "--steps=3"]
    for command in (["eval", "run"], resume):
        assert "a.csv line 2 is not UTF-8" in forks.done(*command, cwd=tmp_path, code=2).stderr
        forks.done(*command, "--data.encoding=cp1252", cwd=tmp_path)
    assert 'encoding = "cp1252"' in settings.read_text()
    refused = forks.done(*resume, "--data.encoding=cp1250", cwd=tmp_path, code=2)
    assert "--data.encoding can't change" in refused.stderr
    assert "all 2 samples" in forks.done("eval", "run", "other.csv", cwd=tmp_path).stdout

"""The manual says what is there: links lead somewhere, commands and specs are accepted, and what
takes a few seconds runs as it is written."""

from __future__ import annotations

import argparse
import re
import shlex
import subprocess
import sys
import textwrap
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch.distributed as dist
import transformers

import thinwire as tw
from scripts import reference
from tests.app.train_line import read_arguments
from tests.blocks import ROOT, blocks
from tests.distributed.pool import Pool
from tests.forks import done
from thinwire.app.cli import main
from thinwire.app.cli.arguments import load_settings, parse_settings, split_operands
from thinwire.app.config import by_name
from thinwire.app.config.choices import compose
from thinwire.app.planning.arrange import sites
from thinwire.app.planning.resolve.resolve import Launcher, resolve
from thinwire.app.tools.study import grid

MANUAL = [*sorted(ROOT.glob("*.md")), *sorted((ROOT / "docs").rglob("*.md"))]
PAGES = [*MANUAL, *sorted((ROOT / "benchmarks").rglob("*.md"))]
FENCED = re.compile(r"^```(\w*)\n(.*?)^```", re.S | re.M)


def name(page: Path) -> str:
    return str(page.relative_to(ROOT))


def anchors(page: Path) -> set[str]:
    """The anchors of a page's headings, as GitHub makes them."""
    headings = re.findall(r"^#+ (.+)$", FENCED.sub("", page.read_text(encoding="utf-8")), re.M)
    plain = (re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", heading).lower() for heading in headings)
    return {re.sub(r"[^\w\- ]", "", heading).replace(" ", "-") for heading in plain}


@pytest.mark.parametrize("page", PAGES, ids=name)
def test_every_link_leads_somewhere(page: Path) -> None:
    text = FENCED.sub("", page.read_text(encoding="utf-8"))
    broken = []
    for link in re.findall(r"\]\(([^)\s]+)\)", text):
        path, _, anchor = link.partition("#")
        target = page if not path else page.parent / path
        if link.startswith("https://"):
            continue
        if not target.exists() or (anchor and anchor not in anchors(target)):
            broken.append(link)
    assert broken == []


def test_every_page_that_the_code_names_is_there() -> None:
    source = "\n".join(path.read_text(encoding="utf-8") for path in (ROOT / "src").rglob("*.py"))
    pages = set(re.findall(r"\bdocs/[\w/-]+\.md", source))
    assert pages
    assert [page for page in sorted(pages) if not (ROOT / page).exists()] == []


def test_every_package_of_the_code_is_there() -> None:
    pages = [ROOT / "CONTRIBUTING.md", *(ROOT / "docs/developers").glob("*.md")]
    text = FENCED.sub("", "\n".join(page.read_text(encoding="utf-8") for page in pages))
    paths = re.findall(r"`([\w/]+(?:/|\.py))`", text)
    assert len(paths) > 40
    places = (ROOT, *(path.parent for path in (ROOT / "src/thinwire").rglob("__init__.py")))
    assert [p for p in paths if not any((place / p).exists() for place in places)] == []


def test_the_map_has_the_packages_in_the_order_that_the_linter_holds() -> None:
    (picture,) = blocks("../CONTRIBUTING.md", "text")
    # The names stand to the left of the descriptions.
    drawn = [name for line in picture.splitlines()[1:] for name in re.findall(r"\w+", line[:42])]
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    contracts = settings["tool"]["importlinter"]["contracts"]
    for folder, contract in zip(("src/thinwire", "src/thinwire/app"), contracts, strict=False):
        packages = {path.parent.name for path in (ROOT / folder).glob("*/__init__.py")}
        layers = [layer.split(" | ") for layer in contract["layers"]]
        depths = {name: depth for depth, names in enumerate(layers) for name in names}
        assert packages <= {*drawn}
        order = [depths[name] for name in drawn if name in packages]
        assert order == sorted(order)


def commands(page: Path) -> Iterator[str]:
    """The commands of a page that start thinwire, in blocks and in running text."""
    text = page.read_text(encoding="utf-8")
    for language, code in FENCED.findall(text):
        if not language:
            yield from re.findall(
                r"^(?:\w+=\S+ )*(?:thinwire|torchrun) .+$", code.replace("\\\n", " "), re.M
            )
    yield from re.findall(r"`(thinwire \w+ [^`]+)`", FENCED.sub("", text))


class Accepted(BaseException):
    """The words of a command were read; holds those that its parser does not know."""


def read(command: str) -> None:
    """Have the command line read ``command`` without doing what it says."""
    words = shlex.split(command, comments=True)
    words = words[words.index("thinwire") + 1 :]
    parse = argparse.ArgumentParser.parse_known_args

    def stop(self: argparse.ArgumentParser, *args: Any, **options: Any) -> Any:
        values, unknown = parse(self, *args, **options)
        if self.prog in ("thinwire", "thinwire bench"):  # they only find out which command it is
            return values, unknown
        raise Accepted(unknown)

    with (
        mock.patch.object(argparse.ArgumentParser, "parse_known_args", stop),
        pytest.raises(Accepted) as accepted,
    ):
        main(words)
    assert accepted.value.args == ([],), command


@pytest.mark.parametrize("page", MANUAL, ids=name)
def test_every_command_is_accepted(page: Path) -> None:
    for command in commands(page):
        if "…" not in command and "--help" not in command:
            read(command)


#: The options of start and finetune that are no settings.
MEETING = dict.fromkeys(("nodes", "send", "via", "listen", "arrange"), "")
STAND_INS = {"MiniLM": "BertModel", "dinov2": "Dinov2Model"}
#: These take their settings from elsewhere, or are incomplete.
NO_SETTINGS = (
    "--resume",
    "--config",
    "--help",
    "--plugin",
    "…",
    ".py",
    "small/",
    "DIR/",
    "start doctor",
    "start -m",
    "start trl",
)


@pytest.mark.parametrize("page", MANUAL, ids=name)
def test_the_settings_of_every_run_resolve(page: Path, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("run.toml").touch()
    for command in commands(page):
        words = shlex.split(command, comments=True)
        verb, *words = words[words.index("thinwire") + 1 :]
        if verb not in ("train", "start", "finetune") or any(x in command for x in NO_SETTINGS):
            continue
        if verb == "finetune":
            (model, data, *_), words = split_operands(words, len(words), MEETING)
            words += ["--model.path", model, "--data.path", data, "--lora.rank", "16"]
            if "--data.own" in command:  # for which it arranges replicas
                words += ["--parallel.data", "2", "--parallel.pipeline", "1"]
        path, values, own = parse_settings(words, verb, "", "", MEETING)
        if (model := values.get("model.path")) is not None:  # a stand-in, since it is not here
            kind = next(
                (kind for key, kind in STAND_INS.items() if key in model), "LlamaForCausalLM"
            )
            getattr(transformers, kind).config_class(architectures=[kind]).save_pretrained(model)
        nodes = None if verb == "train" else int(own.get("nodes", 2 if verb == "start" else 1))
        assert resolve(compose(load_settings(path, values)), Launcher(nodes=nodes)), command


@pytest.mark.long
def test_the_generated_pages_are_current(tmp_path: Path) -> None:
    # in a new process, since torch adds methods to the classes of optimizers that have been used
    command = [sys.executable, "-m", "scripts.reference", str(tmp_path)]
    subprocess.run(command, cwd=ROOT, check=True, timeout=200)
    made = {page.relative_to(tmp_path): page.read_bytes() for page in tmp_path.rglob("*.md")}
    assert len(made) == 4 + len([*reference.FOLDER.glob("api/*.md")])
    stale = [page for page in made if made[page] != (reference.FOLDER / page).read_bytes()]
    assert stale == [], "run make docs"


def test_every_public_name_stands_on_one_page_of_the_reference() -> None:
    text = "\n".join(page.read_text("utf-8") for page in reference.FOLDER.glob("api/*.md"))
    entries = "\n".join(re.findall(r"^(?:### |It is also exported as ).+", text, re.M))
    assert sorted(re.findall(r"`(.+?)`", entries)) == sorted(reference.public_names())


def test_the_generator_refuses_a_public_name_without_a_page() -> None:
    with pytest.raises(ValueError, match=r"tw\.novelty stands on 0 pages"):
        reference.aliases_by_name(reference.public_names() | {"tw.novelty": lambda: None})


def test_every_setting_is_in_the_reference() -> None:
    settings = (reference.FOLDER / "settings.md").read_text("utf-8")
    assert [one.name for one in by_name.iter_settings() if f"`--{one.name}`" not in settings] == []


@pytest.mark.usefixtures("registry")
@pytest.mark.parametrize("page", MANUAL, ids=name)
def test_every_scheme_is_accepted(page: Path) -> None:
    text = page.read_text(encoding="utf-8")
    for spec in re.findall(r"[`'\"]((?:delta|predicted|ef|efmixed|ef21)\([^`'\"…]+\))[`'\"]", text):
        if "by=pair" not in spec and spec != "ef(codec)":  # a plugin's, and a placeholder
            assert tw.parse(spec), spec


def test_every_file_of_settings_is_accepted(tmp_path: Path) -> None:
    (settings,) = blocks("train.md", "toml")
    (links,) = blocks("speed.md", "toml")
    (study,) = blocks("other-methods.md", "toml")
    file = tmp_path / "file.toml"
    file.write_text(settings, encoding="utf-8")
    assert read_arguments([str(file)]).link.latency == "20ms"
    file.write_text(links, encoding="utf-8")
    assert [site.name for site in sites.read_links_file(file)[0].sites] == ["office", "cloud"]
    file.write_text(study, encoding="utf-8")
    assert grid.read(file).plans[0].name == "fp32"


@pytest.mark.parametrize("page", MANUAL, ids=name)
def test_python_compiles(page: Path) -> None:
    for language, code in FENCED.findall(page.read_text(encoding="utf-8")):
        if language == "python":
            compile(code, name(page), "exec")


def run(rank: int, world: int, code: str, before: str = "") -> dict[str, float]:
    """Run Python of the manual after what it takes for granted; returns the numbers it has made."""
    names: dict[str, Any] = {"__name__": "__main__", "rank": rank, "ranks": world}
    exec("import torch, thinwire as tw\nfrom torch import nn\n" + before, names)
    with (  # there is a process group already
        mock.patch.object(dist, "init_process_group"),
        mock.patch.object(dist, "destroy_process_group"),
    ):
        exec(compile(code, "the manual", "exec"), names)
    return {name: value for name, value in names.items() if isinstance(value, float)}


@pytest.mark.timeout(300)
def test_the_scripts_of_pipelines_train(pool: Pool) -> None:
    one_line, _, _, _, simulation, script = blocks("library/pipelines.md")[:6]
    report = "\nshare = links.report()['sent_bytes'] / links.report()['uncompressed_bytes']"
    assert all(found["share"] < 0.22 for found in pool.run(run, one_line + report))
    assert run(0, 1, simulation + report)["share"] < 0.22
    for found in pool.run(run, script + "\nlast = result.loss"):
        assert found["last"] < 4.4  # it begins at 4.6


def test_the_script_of_the_readme_sends_changes(pool: Pool) -> None:
    (script,) = blocks("../README.md")
    first, _ = pool.run(run, script + "revisits = float(links.report()['revisits'])")
    assert first["revisits"] == 64 * 19  # each row, in all epochs but the first


def test_the_example_of_aq_sgd_prints_what_its_page_shows(capsys) -> None:
    run(0, 1, blocks("aq-sgd.md")[0])
    assert capsys.readouterr().out in blocks("aq-sgd.md", "text")


def test_the_contents_and_the_site_list_every_page() -> None:
    docs = ROOT / "docs"
    pages = {page.relative_to(docs).as_posix() for page in docs.rglob("*.md")}
    navigation = re.findall(r"[\w/-]+\.md", (ROOT / "mkdocs.yml").read_text(encoding="utf-8"))
    assert pages - {*navigation} == set()
    contents = re.findall(r"\]\((.+?)\)", (docs / "contents.md").read_text(encoding="utf-8"))
    unlisted = pages - {*contents, "contents.md"}
    assert [page for page in unlisted if not page.startswith("reference/api/")] == []


def test_the_readme_is_short_and_opens_with_the_paper_and_the_status() -> None:
    text = (ROOT / "README.md").read_text(encoding="utf-8")
    assert len(text.split()) <= 850
    opening = text.partition("\n## ")[0]
    facts = ("arxiv.org/abs/2206.01299", "torch.distributed", "never on a real GPU", "make demo")
    assert [fact for fact in facts if fact not in opening] == []


STAGED = """
import torch.distributed.checkpoint
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe
module, loss, group = nn.Linear(64, 64), nn.MSELoss(), None
stage = PipelineStage(module, rank, ranks, torch.device("cpu"))
target, shape, gradient = torch.randn(16, 64), (2, 64), torch.empty(2, 64)
inputs, microbatches = [] if rank else [target], target.split(2)
"""
REPLICATED = """
model, group = nn.Linear(8, 8), None
optimizer = torch.optim.SGD(model.parameters(), 0.1)
data, loss = [torch.randn(4, 8)], lambda model, batch: model(batch).square().mean()
"""


def changed(diff: str) -> str:
    """The lines of a diff after the change."""
    return "".join(line[1:] for line in diff.splitlines(keepends=True) if line[0] != "-")


@pytest.mark.long
def test_short_pieces_run_where_they_belong(pool: Pool, tmp_path: Path) -> None:
    one_line, checkpoint, _, _, loop, _ = map(changed, blocks("library/pipelines.md", "diff"))
    pool.run(run, one_line + checkpoint + loop, f"{STAGED}folder = {str(tmp_path)!r}")
    pool.run(run, blocks("data-parallelism.md")[0], REPLICATED)
    pool.run(run, "\n".join(blocks("other-methods.md")))
    run(0, 1, blocks("codecs.md")[0], "x = torch.randn(3, 50)")


PADDED_AND_TIED = """
import torch.distributed as dist
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe
class Embedding(nn.Embedding):
    def forward(self, tokens, attention_mask):
        return super().forward(tokens)
torch.manual_seed(0)
module = nn.Linear(64, 64, bias=False) if rank else Embedding(64, 64)
weight, attention_mask = module.weight, torch.arange(96) < torch.arange(2, 96, 12)[:, None]
tokens = torch.randint(1, 64, (8, 96)) * attention_mask
schedule = ScheduleGPipe(PipelineStage(module, rank, ranks, torch.device("cpu")), 2, nn.MSELoss())
"""


@pytest.mark.long
def test_the_pieces_on_fast_links_padding_and_tied_weights_work_together(pool: Pool) -> None:
    _, plan, padded, tied = blocks("library/pipelines.md")[:4]
    step = f"if rank == 0:\n{textwrap.indent(padded, '    ')}"
    step += "else:\n    schedule.step(target=torch.ones(8, 96, 64))\n"
    create, reduce = tied.split("\n\n")
    add_up = "total = weight.grad.clone()\ndist.all_reduce(total, group=ends)\n"
    compare = "error = float((weight.grad - total).norm() / total.norm())"
    tied = f"if rank in (0, 3):\n{textwrap.indent(add_up + reduce + compare, '    ')}\n"
    count = "bits = 8 * links.report()['forward_bytes'] / (64 * float(attention_mask.sum()))"
    code = f"{plan}{create}\n{step}{tied}{count}"
    by_rank = pool.run(run, code, PADDED_AND_TIED, world_size=4)
    assert [found["bits"] for found in by_rank] == pytest.approx([0, 3.7, 0, 0], rel=0.15)
    assert by_rank[0]["error"] < 0.3  # A mean would be off by half.


@pytest.mark.long
@pytest.mark.timeout(300)
def test_the_first_commands_run(tmp_path: Path) -> None:
    (tmp_path / "texts").mkdir()
    (tmp_path / "texts" / "one.txt").write_text("The import statement binds a name. " * 80)
    start = (ROOT / "docs/guides/train.md").read_text(encoding="utf-8")
    (own,) = re.findall(r"the folder is `texts/`:\n\n```\n(.*?)```", start, re.S)
    for command in own.splitlines():
        words = shlex.split(command, comments=True)[1:]
        assert done(*words, cwd=tmp_path, timeout=250).stdout, command


@pytest.mark.long
@pytest.mark.parametrize("command", ["thinwire selftest"])
def test_quick_commands_of_the_guide_run(command: str, tmp_path: Path) -> None:
    guide = (ROOT / "docs" / "start").glob("*.md")
    assert any(command in commands(page) for page in guide)
    assert done(*command.split()[1:], cwd=tmp_path).stdout

"""Settings resolve alike under every launcher, however they are spelled."""

import dataclasses
import re
import shlex

import pytest

from tests.app.train_line import read_arguments
from tests.blocks import ROOT
from thinwire.app.config.config import ConfigError
from thinwire.app.planning.resolve import combinations
from thinwire.app.planning.resolve.resolve import Launcher, resolve

LAUNCHERS = {
    "train": ("", Launcher()),
    "torchrun": ("", Launcher(2, 1)),
    "address": ("--address any", Launcher()),
    "start": ("--address any", Launcher(nodes=2)),
}
REPLICAS = "--parallel.data 2 --parallel.pipeline 1"
CODECS = ("forward", "backward", "gradients", "tied")
CODECS += ("traffic.tensor_forward", "traffic.tensor_backward")
EQUIVALENT = [
    ("--parallel.sync-every 30", "--gradients local(every=30)"),
    ("--parallel.sync-every 30 --gradients int4", "--gradients 'local(int4, every=30)'"),
    (
        "--parallel.sync-every 8 --parallel.overlap 2 --parallel.outer-lr 0.5",
        "--gradients local(every=8,overlap=2,lr=0.5)",
    ),
    (
        "--parallel.sync-every 8 --parallel.fragments 2",
        "--gradients local(every=8) --parallel.fragments 2",
    ),
    ("--forward int4", "--plan.traffic.pipeline_forward int4"),
    ("--plan.tied int8", "--plan.traffic.embeddings int8"),
    (" ".join(f"--plan.{name} raw:zstd" for name in CODECS), "--plan.traffic naive-mpc"),
    ("--train.batch 32 --pipeline.microbatches 16", "--train.accumulate 2"),
    ("--gradients auto:lgreco", "--gradients lgreco(int4:symmetric,round=stochastic)"),
]
launchers = pytest.mark.parametrize("launcher", LAUNCHERS)


def resolved(words, launcher="train", lines=None):
    more, how = LAUNCHERS[launcher]
    say = None if lines is None else lines.append
    return resolve(read_arguments(shlex.split(f"{words} {more}")), how, say)


@launchers
@pytest.mark.parametrize(("one", "other"), EQUIVALENT)
def test_equivalent_spellings_give_equal_settings(one, other, launcher):
    assert resolved(f"{REPLICAS} {one}", launcher) == resolved(f"{REPLICAS} {other}", launcher)


@launchers
def test_several_machines_save_at_the_end_of_a_round(launcher):
    config = resolved(f"{REPLICAS} --gradients local(int4,every=30)", launcher)
    assert config.checkpoint.every == (None if launcher == "train" else 120)
    assert resolved(f"{REPLICAS} --checkpoint.every none", launcher).checkpoint.every is None


@launchers
def test_a_real_network_is_throttled_only_if_that_is_asked_for(launcher, tmp_path):
    (file := tmp_path / "run.toml").write_text('[link]\nrate = "100mbit"\n')
    usual, lines = "100mbit" if launcher == "train" else "none", []
    assert resolved("", launcher).link.rate == usual
    assert resolved(str(file), launcher, lines).link.rate == usual
    assert resolved("--link.rate 100mbit", launcher, lines).link.rate == "100mbit"
    assert len(lines) == (0 if launcher == "train" else 2)


def test_start_is_elastic_or_says_why_not():
    words, lines = "--parallel.data 4 --gradients local(int4,every=50)", []
    config = resolved(words, "start", lines)
    assert (config.machines, config.parallel.elastic, lines) == (4, True, [])
    config = resolved(f"{words} --nproc 2 --parallel.pipeline 1", "start", lines)
    assert (config.machines, config.parallel.elastic) == (2, False)
    assert "not elastic, because of several replicas on a machine" in lines[0]


def test_resolved_settings_cannot_be_rewritten():
    with pytest.raises((TypeError, ValueError), match="is_final"):
        dataclasses.replace(resolved(""), nproc=4)


# The table in the manual.

FEATURES = {
    "Pipeline parallelism": "--parallel.pipeline 2",
    "Tensor parallelism": "--parallel.tensor 2",
    "Local steps": "--parallel.sync-every 4",
    "`sync-seconds`": "--parallel.sync-every 4 --parallel.sync-seconds 9",
    "Gossip": "--gradients gossip(int8)",
    "`keep-going`": "--parallel.keep-going",
    "Elastic": "--parallel.elastic",
    "`auto`": "--forward auto",
    "1-bit Adam": "--train.optimizer onebit-adam(warmup=2)",
}


def verdict(*features):
    words = " ".join(["--parallel.data 2 --parallel.pipeline 1", *map(FEATURES.get, features)])
    try:
        resolved(words, "start")
    except ConfigError as error:
        reasons = [*dict.fromkeys(combinations.REFUSED.values())]
        (number,) = (n for n, reason in enumerate(reasons, 1) if reason in str(error))
        return f"no ({number})"
    return "yes"


def table():
    names = [*FEATURES]
    rows = [["", *names[1:]], ["---"] * len(names)]
    for place, name in enumerate(names[:-1]):
        rows.append([name, *[""] * place, *(verdict(name, other) for other in names[place + 1 :])])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def list_reasons():
    reasons = enumerate(dict.fromkeys(combinations.REFUSED.values()), 1)
    return "\n".join(f"{n}. {text[0].upper()}{text[1:]}." for n, text in reasons)


def test_the_manual_says_which_features_combine():
    page = ROOT.joinpath("docs/reference/combinations.md").read_text()
    for text in (table(), list_reasons()):
        assert text in page, "print it with: python -m tests.app.planning.test_resolving"
    assert len(re.findall(r"\| (?:yes|no)", page)) == 36


if __name__ == "__main__":
    print(table(), list_reasons(), sep="\n\n")

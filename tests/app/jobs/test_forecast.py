"""``plan MODEL DATA`` and ``data MODEL DATA`` speak of the run that ``finetune`` makes."""

import json
import shlex

import pytest
import transformers

from tests import forks, hubs
from tests.app.tasks.pretrained.finetuning import prepare
from thinwire.app.cli import main
from thinwire.app.planning.arrange.report import format_duration
from thinwire.app.planning.estimate import loading, storage
from thinwire.app.runs import migration
from thinwire.utils.units import bytes_text

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    folder = tmp_path_factory.mktemp("forecast")
    prepare(folder)
    return folder


def test_the_printed_line_makes_the_planned_run(home):
    words = ["base", "chats.jsonl", "--train.epochs=1", "--out=run", "--train.examples=0"]
    plan = json.loads(forks.done("plan", *words, "--link.rate=1mbit", "--json", cwd=home).stdout)
    assert plan["machines"] == ["this machine", "machine 2"]
    assert shlex.split(plan["command"]) == ["thinwire", "finetune", *words]
    forks.done(*shlex.split(plan["command"])[1:], cwd=home)
    run = migration.read_settings(home / "run")
    assert run["model.dtype"] == plan["dtype"]
    assert run["lora.targets"] == plan["lora_targets"]
    assert run["train.batch"] == plan["batch"]
    assert json.loads((home / "run" / "summary.json").read_text())["steps"] == plan["steps"]


def test_a_model_without_weights_is_split_over_cards_that_are_not_here(home):
    # Its 0.9 billion parameters take 1.8 GB in 16 bits, and each card has 1.5 GB to offer.
    config = transformers.AutoConfig.from_pretrained(home / "base").to_dict()
    config |= {"hidden_size": 4096, "intermediate_size": 16384, "num_hidden_layers": 4}
    transformers.AutoTokenizer.from_pretrained(home / "base").save_pretrained(home / "large")
    (home / "large" / "config.json").write_text(json.dumps(config))
    words = ["large", "chats.jsonl", "--device", "cuda", "--cards", "2x 3060 2GB"]
    out = forks.done("plan", *words, "--upload", "20mbit,none", "--arrange=all", cwd=home).stdout
    assert "It fits, with 16-bit weights" in out
    assert "as a pipeline" in out
    assert "but only with int8 weights" in out
    assert "estimates from data sheets" in out
    assert "thinwire finetune large chats.jsonl --device cuda --arrange=all --nodes 2\n" in out


def test_five_or_six_bits_have_the_time_that_a_plan_in_nf4_has(home, monkeypatch, capfd):
    # Its 1.9 billion parameters take 1.9 GB in int8, and the card has 1.8 GB to offer.
    config = transformers.AutoConfig.from_pretrained(home / "base")
    config.update({"hidden_size": 4096, "intermediate_size": 4096, "num_hidden_layers": 36})
    config.save_pretrained(home / "deep")
    transformers.AutoTokenizer.from_pretrained(home / "base").save_pretrained(home / "deep")
    monkeypatch.chdir(home)
    words = ["plan", "deep", "chats.jsonl", "--cards=3060 2.3GB", "--lora.rank=2"]
    assert main([*words, "--json"]) == 0
    plan = json.loads(capfd.readouterr().out)
    assert plan["dtype"] in ("int6", "int5")
    assert main([*words, *plan["nf4"]["option"].split(), "--json"]) == 0
    other = json.loads(capfd.readouterr().out)
    assert (other["dtype"], other["nf4"]) == ("nf4", None)
    assert plan["chosen"]["hours"] > plan["nf4"]["hours"] == pytest.approx(other["chosen"]["hours"])


def test_the_disk_that_a_plan_asks_for_gives_the_hours_that_it_promises(home, monkeypatch, capfd):
    monkeypatch.chdir(home)
    words = ["plan", "base", "chats.jsonl", "--cards=2x T4", "--upload=10kbit", "--train.epochs=3"]

    def plan_with(free, *more):
        monkeypatch.setattr(storage, "free_disk_bytes", lambda folder: free)
        assert main([*words, "--parallel.pipeline=2", *more]) == 0
        return capfd.readouterr().out

    none = json.loads(plan_with(0, "--json"))
    needed = max(none["more_disk"]["bytes"].values())
    full = json.loads(plan_with(needed + 1, "--json"))
    short = needed - full["reference_bytes"] / 2 / 0.9  # A tenth of a small disk stays free.
    half = json.loads(plan_with(short, "--json"))
    assert [x["best"]["cached_share"] for x in (none, half, full)] == pytest.approx([0, 0.5, 1])
    assert full["more_disk"] is None
    assert half["more_disk"]["hours"] == pytest.approx(full["chosen"]["hours"], rel=0.02)
    low, middle, high = (x["best"]["gigabytes"] for x in (full, half, none))
    assert middle == pytest.approx((low + high) / 2, rel=0.02)
    out = plan_with(short)
    assert "the cached activations of 50 % of the samples" in out
    assert "more on T4 #1" in out


def test_a_card_in_float16_also_has_the_time_of_a_run_in_float32(home, monkeypatch, capfd):
    config = transformers.AutoConfig.from_pretrained(home / "base")
    config.update({"hidden_size": 2048, "intermediate_size": 8192})
    config.save_pretrained(home / "wide")
    transformers.AutoTokenizer.from_pretrained(home / "base").save_pretrained(home / "wide")
    monkeypatch.chdir(home)
    # The P100 multiplies in float32, and is given the figures that a T4 has in that dtype.
    words = ["plan", "wide", "chats.jsonl", "--cards=T4, P100 8.1TFLOPS 320GB/s"]
    assert main([*words, "--json"]) == 0
    t4, twin = json.loads(capfd.readouterr().out)["alone"]
    assert t4["hours"] < t4["float32_hours"] == pytest.approx(twin["hours"])
    assert twin["float32_hours"] is None
    assert main(words) == 0
    out = capfd.readouterr().out
    fast, slow = (format_duration(3600 * way["hours"]) for way in (t4, twin))
    assert f"T4 alone about {fast} in float16 or {slow} in float32" in " ".join(out.split())
    assert f"P100 alone about {slow} " in " ".join(out.split())
    assert "if the model overflows" in out


def test_a_given_float16_has_no_time_in_float32(home, monkeypatch, capfd):
    monkeypatch.chdir(home)
    words = ["base", "chats.jsonl", "--cards=T4", "--train.precision=fp16", "--json"]
    assert main(["plan", *words]) == 0
    assert json.loads(capfd.readouterr().out)["chosen"]["float32_hours"] is None


def test_a_given_number_of_stages_is_planned(home):
    words = ["base", "chats.jsonl", "--parallel.pipeline=2"]
    plan = json.loads(forks.done("plan", *words, "--cards=2x T4", "--json", cwd=home).stdout)
    assert plan["chosen"]["kind"] == "pipeline"
    assert shlex.split(plan["command"])[2:] == [*words, "--arrange", "all", "--nodes", "2"]


def test_weights_on_the_hub_are_counted_and_not_downloaded(home, tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(home)
    with hubs.of_folder(home / "base", tmp_path, monkeypatch) as hub:
        assert main(["plan", "someone/base", "chats.jsonl", "--cards=T4", "--json"]) == 0
    plan = json.loads(capfd.readouterr().out)
    assert plan["download_bytes"] == (home / "base" / "model.safetensors").stat().st_size
    assert all(byte_range for _, byte_range in hub.requests)
    assert not [*tmp_path.rglob("*.safetensors")]


def test_each_machine_is_told_the_bytes_of_its_tensors(home, tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(home)
    words = ["someone/base", "chats.jsonl", "--cards=T4,T4", "--parallel.pipeline=2", "--json"]
    with hubs.of_folder(home / "base", tmp_path, monkeypatch):
        assert main(["plan", *words]) == 0
    first, second = json.loads(capfd.readouterr().out)["machine_download_bytes"]
    model = transformers.AutoModelForCausalLM.from_pretrained(home / "base")
    assert min(first, second) > 0
    assert first + second == sum(x.nbytes for x in model.state_dict().values())


def test_data_shows_the_template_and_the_loss_on_the_answers(home):
    out = forks.done("data", "base", "chats.jsonl", "--json", cwd=home).stdout
    sample = json.loads(out)["samples"][0]
    tokenizer = transformers.AutoTokenizer.from_pretrained(home / "base")
    ids = tokenizer.apply_chat_template(sample["messages"])["input_ids"]
    assert sample["rendered"] == tokenizer.decode(ids)
    assert "green one" in sample["learned"]
    assert not sample["counts"][0]


@pytest.mark.parametrize(
    ("words", "says"),
    [
        (["--cards=T4,T4", "--nodes=3"], "2 cards for 3 machines"),
        (["--upload=fast"], "--upload: 'fast' is no link rate"),
        (["--nproc=2"], "leave --nproc out"),
    ],
)
def test_a_wrong_description_is_refused_in_one_line(home, monkeypatch, capfd, words, says):
    monkeypatch.chdir(home)
    assert main(["plan", "base", "chats.jsonl", *words]) == 2
    assert says in capfd.readouterr().err


@pytest.mark.parametrize(("dtype", "encoding_s"), [("bfloat16", 0), ("int6", 1e-6)])
def test_a_plan_counts_loading_and_the_export(dtype, encoding_s, home, monkeypatch, capfd):
    monkeypatch.chdir(home)
    monkeypatch.setattr(loading.timeit, "repeat", lambda *_, **__: [1e-6 * 1024 * 4096])
    words = ["plan", "base", "chats.jsonl", "--cards=3060", f"--model.dtype={dtype}"]
    assert main([*words, "--json"]) == 0
    plan = json.loads(capfd.readouterr().out)
    model = transformers.AutoModelForCausalLM.from_pretrained(home / "base")
    matrices = sum(x.numel() for x in model.model.layers.parameters() if x.dim() == 2)
    expected = (home / "base/model.safetensors").stat().st_size / 500e6 + encoding_s * matrices
    assert plan["loading_seconds"] == pytest.approx(expected)
    assert main([*words, "--verbose"]) == 0
    out = " ".join(capfd.readouterr().out.split())
    assert f"takes about {format_duration(expected)} more to read" in out
    assert f"a merged export needs {bytes_text(plan['merged_bytes'])} more in float32" in out

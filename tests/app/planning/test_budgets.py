"""The default budgets of text models: their bits, when they add AQ-SGD, and resuming."""

import pytest
import torch

import thinwire as tw
from tests.app import one_process
from tests.app.tasks.pretrained import test_seq2seq, test_token_classifier
from tests.app.tasks.pretrained.test_prefixes import losses, options, write_chats
from tests.app.train_line import parse_train_args
from tests.forks import done
from tests.models import saved
from thinwire.app.config.choices import Recipe
from thinwire.app.config.requests import AS_TRAINED
from thinwire.app.planning.arrange import fitting
from thinwire.app.planning.arrange.candidates import Constraints
from thinwire.app.planning.arrange.search import Search
from thinwire.app.planning.arrange.sites import Site, Sites
from thinwire.app.planning.estimate import storage
from thinwire.app.planning.estimate.cache_room import CacheRoom, FreeSpace
from thinwire.app.planning.estimate.work import BlockTiming, PlanCosts
from thinwire.app.planning.resolve import choosing
from thinwire.app.planning.resolve.budgets import abbreviate_budget_spec, parse_bit_budget
from thinwire.app.planning.resolve.choosing import choose_defaults
from thinwire.app.planning.resolve.resolve import resolve
from thinwire.app.tasks.registry import task_of


@pytest.fixture(scope="module")
def words(tmp_path_factory):
    folder = tmp_path_factory.mktemp("budgets")
    write_chats(folder / "chats.jsonl", [60] * 32, rest=30)
    words = options(folder, hidden_size=128, num_hidden_layers=2)
    return [*words, "--lora.rank=2", "--train.epochs=3"]


def loaded(words):
    config = resolve(parse_train_args(words)[0])
    return config, task_of(config).load_data(config)


@pytest.mark.long_except("-True", "--train.epochs*", "*=100kb-*")
@pytest.mark.parametrize(
    ("more", "caches"),
    [
        ("", True),
        ("--train.epochs=1", False),
        ("--lora.dropout=0.1", False),
        # The chats take 2 × 32 × 123 × 128 bytes and their scales. The context is 5 times as long.
        ("--ref.disk=1mb", True),
        ("--ref.disk=100kb", False),
        ("--ref.disk=0 --ref.budget=25kb", False),
        ("--ref.disk=0 --ref.budget=300kb", True),
    ],
)
def test_several_epochs_take_aq_sgd_if_enough_references_fit(more, caches, words):
    plan = choose_defaults(*loaded([*words, *more.split()])).plan
    assert tw.scheme(plan.forward).recalls == caches


def test_a_run_that_is_not_arranged_stores_the_disk_that_it_counts_on(words, monkeypatch):
    assert choose_defaults(*loaded(words)).ref.disk is None
    monkeypatch.setattr(choosing, "_DEFAULT_DISK_GIB", 0.001)
    config = choose_defaults(*loaded(words))
    assert tw.scheme(config.plan.forward).recalls
    assert config.ref.disk == "0.001gib"


@pytest.fixture(scope="module")
def deep(tmp_path_factory):
    """The options of a run that trains all weights of eight blocks, with stages in processes."""
    folder = tmp_path_factory.mktemp("deep")
    write_chats(folder / "chats.jsonl", [20] * 32, rest=10)
    words = options(folder, hidden_size=128, num_hidden_layers=8)
    return [word for word in words if not word.startswith(("--link.transport", "--pipeline."))]


@pytest.mark.long_except("--nproc=4 --lora.rank=2-*")
@pytest.mark.parametrize(
    ("more", "bits"),
    [
        ("--nproc=2 --lora.rank=2", (3.2, 1.9)),
        ("--nproc=4 --lora.rank=2", (4.0, 2.7)),
        ("--nproc=8 --lora.rank=2", (4.6, 3.3)),
        ("--nproc=6", (4.4, 3.1)),
        ("--nproc=4 --parallel.data=2 --lora.rank=2", (3.2, 1.9)),
        # Of the three edges of a V in two processes, the middle one crosses no link.
        ("--nproc=2 --pipeline.schedule=V1F1B --lora.rank=2", (3.7, 2.4)),
    ],
)
def test_twice_the_links_take_half_a_bit_more(more, bits, deep):
    plan = choose_defaults(*loaded([*deep, *more.split()])).plan
    assert (parse_bit_budget(plan.forward), parse_bit_budget(plan.backward)) == bits


def test_the_screen_names_a_budget_by_its_bits(deep):
    plan = choose_defaults(*loaded([*deep, "--nproc=6"])).plan
    assert (
        abbreviate_budget_spec(plan.forward) == "4.4, 3.2, then 2.6 bits by epoch (weighted AQ-SGD)"
    )
    assert abbreviate_budget_spec(plan.backward) == "3.1 bits"


def test_the_open_direction_of_an_arranged_run_suits_the_deepest_pipeline(deep):
    config, data = loaded([*deep, "--train.epochs=1", "--nproc=2", "--backward=int8"])
    work = fitting.size_run(config, data, Recipe(dtype="float32")).work
    ((forward, backward),) = fitting.list_scheme_pairs(config, data, work, 1e10, True, links=4)
    assert parse_bit_budget(forward) == 3.2 + 1
    assert backward == "int8"


@pytest.mark.long
def test_each_arrangement_has_the_bits_and_bytes_of_its_own_links(deep):
    config, data = loaded([*deep, "--train.epochs=1"])
    found = fitting.size_run(config, data, Recipe(dtype="float32"))
    times = [BlockTiming((0.0, 0.0), (0.03, 0.03))] * len(found.work.blocks)
    sites = Sites([Site(name, 1e4, 1e4, times=times) for name in "abcd"], [[0.0] * 4] * 4)
    plans = fitting.list_scheme_pairs(config, data, found.work, 1e10)
    costs = PlanCosts(found.work)
    fixed = Constraints(replicas=1, schedule="1F1B")
    ways = Search(found.work, sites, plans, fixed=fixed, costs=costs).find_candidates()
    fastest = {len(way.cuts): way.plan for way in reversed(ways) if way.cuts}
    bits = {links: tuple(map(parse_bit_budget, plan)) for links, plan in fastest.items()}
    assert bits == {1: (3.2, 3.1), 2: (3.7, 3.1), 3: (4.0, 3.1)}
    one, three = (costs.build_edge_cost(fastest[n], 1, 1, True).forward.nbytes for n in (1, 3))
    assert three / one == pytest.approx(4.0 / 3.2, rel=0.05)


@pytest.mark.long_except("-tile", "--lora*")
@pytest.mark.parametrize(
    ("more", "spec"),
    [
        ("", "tile"),
        ("--lora.rank=2", "int4:symmetric,round=stochastic"),
        ("--gradients=auto --link.transport=gloo", "int4:symmetric,round=stochastic"),
        ("--parallel.sync-every=2", "ef(int4:symmetric)"),
    ],
)
def test_replicas_that_train_all_weights_average_them_in_tile(more, spec, words):
    replicas = [word for word in words if "lora" not in word] + ["--parallel.data=2"]
    assert choose_defaults(*loaded([*replicas, *more.split()])).plan.gradients == spec


@pytest.mark.long_except("6-*")
@pytest.mark.parametrize(("batch", "schedule"), [(6, "V1F1B"), (12, "Ahead1F1B")])
def test_a_v_is_weighed_with_the_budgets_that_it_would_take(batch, schedule, tmp_path):
    # A channel's gradient takes 2 × 256 × 4.1 = 2,100 bits. A V adds 2 × (3.7 + 3.5) - (3.2 + 3.5)
    # bits for each token, which makes 1,480 for 6 samples of 32 tokens, and 2,960 for 12.
    sizes = {"hidden_size": 128, "vocab_size": 256}
    model = saved.save(tmp_path / "model", tie_word_embeddings=True, **sizes)
    words = [f"--model.path={model}", f"--data.path={saved.chats(tmp_path / 'chats.jsonl')}"]
    words += ["--model.context=32", f"--train.batch={batch}", "--plan.tied=ef(int4:symmetric)"]
    lines = []
    choose_defaults(*loaded(words), lines.append)
    assert lines[0].startswith(f"schedule {schedule}, since")


def other_task(kind, folder):
    """Return the model and the data of a run of this kind."""
    if kind == "seq2seq":
        model = test_seq2seq.model(folder / "model", "BartForConditionalGeneration")
        return model, test_seq2seq.questions(folder / "data.jsonl")
    if kind == "classifier":
        return saved.encoder(folder / "model"), saved.classified(folder / "data.jsonl", 24)
    return saved.encoder(folder / "model"), test_token_classifier.sentences(folder / "data.conll")


def test_a_classifier_needs_room_for_its_texts_and_not_for_their_padding(tmp_path):
    model, data = other_task("classifier", tmp_path)
    words = ["--model.kind=classifier", f"--model.path={model}", f"--data.path={data}"]
    config, data = loaded([*words, *one_process.IN_MEMORY[:2]])
    task = task_of(config)
    built = task.build_model(config, data)
    training = task.build_splits(config, data).training
    padded = storage.estimate_default_storage(config, built, 1, len(training))
    need = storage.subtract_padding(padded, config, built, training)
    lengths = training.get_batch(torch.arange(len(training))).lengths
    share = float(lengths.float().mean()) / built.meta_boundary(0, 1).shape[1]
    assert need.total / padded.total == pytest.approx(share, rel=0.1)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["classifier", "token-classifier", "seq2seq"])
def test_other_text_models_learn_within_budgets_and_resume_to_the_bit(kind, tmp_path):
    model, data = other_task(kind, tmp_path)
    words = [f"--model.kind={kind}", f"--model.path={model}", f"--data.path={data}"]
    words += [*one_process.IN_MEMORY, "--train.batch=12", "--train.lr=1e-3"]
    assert one_process.train(tmp_path / "raw", [*words, *one_process.RAW]).how == "complete"
    assert one_process.train(tmp_path / "whole", words).how == "complete"
    plan = one_process.summary_of(tmp_path / "whole")["config"]["plan"]
    # The errors of an encoder-decoder are not weighted.
    method = "(AQ-SGD)" if kind == "seq2seq" else "(weighted AQ-SGD)"
    assert abbreviate_budget_spec(plan["forward"]).endswith(method)
    assert plan["backward"] == "tokenwise:3.5"
    assert losses(tmp_path / "whole") == pytest.approx(losses(tmp_path / "raw"), abs=0.02)
    assert one_process.train(tmp_path / "parts", words, stop_at=3).how == "stopped"
    assert one_process.train(tmp_path / "parts", [], resumed=True).how == "complete"
    assert losses(tmp_path / "parts") == losses(tmp_path / "whole")


@pytest.mark.long
@pytest.mark.parametrize(
    ("rate", "disk", "caches"), [(1e5, float("inf"), True), (1e9, 1e12, False), (1e5, 1e5, False)]
)
def test_an_arrangement_takes_it_only_where_the_link_bounds_the_run(rate, disk, caches, words):
    config, data = loaded(words)
    found = fitting.size_run(config, data, Recipe(dtype="float32"))
    times = [BlockTiming((0.0, 0.0), (0.03, 0.03))] * len(found.work.blocks)
    sites = Sites([Site(name, rate, rate, times=times) for name in "ab"], [[0.0] * 2] * 2)
    plans = fitting.list_scheme_pairs(config, data, found.work, 1e10)
    plans = fitting.add_caching_plans(plans, found, data, sites)
    training = task_of(config).build_splits(found.config, data).training
    room = CacheRoom.for_run(found.config, found.model, training, [FreeSpace(disk)] * 2)
    search = Search(found.work, sites, plans, fixed=Constraints(replicas=1), room=room)
    best = search.choose_simplest([way for way in search.find_candidates() if way.cuts])
    assert tw.scheme(best.plan[0]).recalls == caches
    assert best.saving > 0.2


def test_references_that_exceed_the_ram_go_to_disk_unasked(words, tmp_path, monkeypatch):
    monkeypatch.setattr(storage, "available_memory", lambda: 10**7)
    need = storage.StorageNeed(1000, 1, 20_000, 20_000, 320_000)
    kept = storage.choose_storage(choose_defaults(*loaded(words)), need, tmp_path, 1)
    assert (kept.ram, kept.folder) == (4 * 10**6, tmp_path)


@pytest.mark.long
@pytest.mark.parametrize(("epochs", "forward", "total"), [(3, 2.3, 4.2), (1, 3.3, 5.2)])
def test_a_run_keeps_its_budget_and_resumes_to_the_bit(epochs, forward, total, words, tmp_path):
    words = [*words, f"--train.epochs={epochs}", "--data.validation=0.1"]
    assert one_process.train(tmp_path / "whole", words).how == "complete"
    summary = one_process.summary_of(tmp_path / "whole")
    bits = summary["bits_per_value"]
    assert bits["forward"] <= forward
    assert bits["forward"] + bits["backward"] <= total
    assert summary["prefix_saving"] > 0.2
    assert one_process.train(tmp_path / "parts", words, stop_at=epochs).how == "stopped"
    assert one_process.train(tmp_path / "parts", [], resumed=True).how == "complete"
    assert losses(tmp_path / "parts") == losses(tmp_path / "whole")
    scores, _ = one_process.evaluate(tmp_path / "whole", f"--codec={AS_TRAINED}")
    assert scores["scores"][0]["loss"] == pytest.approx(summary["val_loss_codec"], abs=1e-6)


@pytest.mark.long
def test_three_processes_train_like_one(tmp_path):
    write_chats(tmp_path / "chats.jsonl", [60] * 32, rest=30)
    words = [*options(tmp_path, hidden_size=128), "--lora.rank=2", "--train.epochs=3"]
    words += ["--pipeline.stages=3", "--threads=1"]
    assert one_process.train(tmp_path / "one", words).how == "complete"
    done("train", *words, "--link.transport=gloo", "--nproc=3", "--out=three", cwd=tmp_path)
    assert losses(tmp_path / "three") == losses(tmp_path / "one")

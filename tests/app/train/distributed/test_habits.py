"""Fine-tuning as the trade does it: quantized weights, the best checkpoint, cards, Trainer."""

import functools
import json
import re
from http.server import BaseHTTPRequestHandler

import pytest
import torch

import thinwire as tw
from tests import forks, hubs
from tests.app.evaluate.test_scoring import scored
from tests.app.pooled_runs import TINIEST, TINY, Ending, assert_equal_runs, records, run, text_in
from tests.app.train.distributed.test_pretrained import losses, options, summary_of
from tests.app.train_line import read_arguments
from tests.models import families
from thinwire.app.cli import main
from thinwire.app.export import publish
from thinwire.app.tasks.pretrained import mix, texts
from thinwire.app.train.report.page.content import Runs


@pytest.mark.long
def test_a_run_on_quantized_weights_resumes_to_the_bit_and_merges_as_peft(pool, tmp_path):
    import peft
    from transformers import AutoModelForCausalLM

    words = options(tmp_path, "--lora.rank=2", "--model.dtype=nf4", "--train.neftune-noise-alpha=5")
    whole, parted = tmp_path / "whole", tmp_path / "parted"
    pool.run(run, [*words, "--train.frozen=1"], str(whole), world_size=2)
    pool.run(run, [*words, "--train.frozen=1"], str(parted), False, Ending(stop_at=2), world_size=2)
    pool.run(run, [], str(parted), True, world_size=2)
    assert_equal_runs(whole, parted, "links", "exchanges")
    assert main(["export", str(whole), "--to=hf", "--merge-into=original"]) == 0
    assert main(["export", str(whole), "--to=adapter"]) == 0
    base, ours = map(
        AutoModelForCausalLM.from_pretrained, (tmp_path / "model", whole / "export-hf")
    )
    theirs = peft.PeftModel.from_pretrained(base, whole / "export-adapter").merge_and_unload()
    torch.testing.assert_close(ours.state_dict(), theirs.state_dict(), rtol=0, atol=0)


@pytest.mark.long
def test_a_stage_without_adapters_sends_each_sample_once(pool, tmp_path):
    words = ["--lora.rank=2", "--model.dtype=int8", "--train.frozen=2", "--pipeline.cuts=2"]
    pool.run(run, options(tmp_path, *words), str(tmp_path / "run"), world_size=2)
    forward = summary_of(tmp_path / "run")["links"][0]
    assert forward["rested"] >= 1.5 * forward["messages"]


def test_a_run_stops_early_and_its_model_is_the_best(pool, tmp_path):
    words = [*TINIEST, "--data.path", text_in(tmp_path), "--steps=200", "--train.lr=0.3"]
    words += ["--train.eval-steps=2", "--train.early-stopping-patience=3", "--checkpoint.every=2"]
    pool.run(run, words, str(folder := tmp_path / "run"), world_size=2)
    summary = summary_of(folder)
    best = min((r["val_loss_codec"], r["step"]) for r in records(folder) if "val_loss_codec" in r)
    assert (summary["val_loss_codec"], summary["best_step"]) == best
    assert summary["steps"] == len(losses(folder)) == best[1] + 6
    assert pool.run(scored, [], str(folder), world_size=1)[0][0]["step"] == best[1]
    assert Runs([folder]).read_all()[0]["state"].endswith(f"that of step {best[1]}")
    assert (
        "has stopped early"
        in pool.run(run, ["--steps=300"], str(folder), True, world_size=2)[0].how
    )
    parted = tmp_path / "parted"
    pool.run(run, words, str(parted), False, Ending(crash_after=best[1] + 5), world_size=2)
    pool.run(run, [], str(parted), True, world_size=2)
    assert (losses(parted), summary_of(parted)["val_loss"]) == (losses(folder), summary["val_loss"])


def test_data_sets_are_mixed_by_weight_and_validation_is_not_trained_on(tmp_path, capsys):
    words = ["--model.kind=causal-lm"]
    for name, count, weight in (("a", 20, 3), ("b", 100, 1)):
        rows = (json.dumps({"text": f"{name} {i}"}) for i in range(count))
        (tmp_path / f"{name}.jsonl").write_text("\n".join(rows))
        words.append(f"--data.mix={tmp_path / name}.jsonl:{weight}")
    found = texts.read_records(read_arguments(words))
    trained = [record.content for record in mix.list_usual_epoch(found)]
    assert [sum(text[0] == name for text in trained) for name in "ab"] == [86, 28]
    assert len(found.validation) == 6
    assert not {record.content for record in found.validation} & {*trained}
    assert main(["data", *words, "--json"]) == 0
    shown = json.loads(capsys.readouterr().out)["mix"]
    assert [(one["rows"], one["share"]) for one in shown] == [(20, 0.75), (100, 0.25)]


def test_the_card_names_the_base_as_the_hub_reads_it(tmp_path):
    from huggingface_hub import ModelCard

    words = ["--model.kind=causal-lm", "--model.path=some/model", "--pipeline.stages=2"]
    publish.write_model_card(read_arguments(words), "adapter", 5, tmp_path)
    card = ModelCard.load(tmp_path / "README.md").data
    assert (card.base_model, card.library_name) == ("some/model", "peft")


@pytest.mark.long
def test_a_run_is_exported_and_pushed_at_its_end(tmp_path, monkeypatch):
    posted = {}

    class Hub(BaseHTTPRequestHandler):
        def do_POST(self):
            posted[self.path] = body = self.rfile.read(int(self.headers["Content-Length"])).decode()
            paths = re.findall(r'"path": ?"(.*?)"', body)
            files = [{"path": p, "uploadMode": "regular", "shouldIgnore": False} for p in paths]
            answer = {"url": f"{url}/me/tuned", "commitUrl": f"{url}/me/tuned/commit/1"}
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps(answer | {"files": files, "commitOid": "1"}).encode())

        def do_GET(self):  # the repository has no files yet
            self.send_response(200 if "/tree/" in self.path else 404)
            self.end_headers()
            self.wfile.write(b"[]")

    words = options(tmp_path, "--lora.rank=2", "--steps=2", "--export-to=lora", "--push=me/tuned")
    with hubs.serving(Hub, tmp_path, monkeypatch) as server:
        monkeypatch.setenv("HF_ENDPOINT", url := f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("HF_TOKEN", "of-the-test")
        forks.done("train", *words, cwd=tmp_path)
    assert "private" in posted["/api/repos/create"]
    assert "adapter_model.safetensors" in posted["/api/models/me/tuned/commit/main"]


def with_trainers(folder):
    from transformers import Trainer, TrainingArguments

    def trained(name, resumed=None, **options):
        settings = {"max_steps": 4, "save_steps": 2, "use_cpu": True, "learning_rate": 0.01}
        rows = [{"input_ids": ids, "labels": ids} for ids in families.tokens(64)]
        model = families.made("LlamaForCausalLM")
        model.lm_head.requires_grad_(False)
        trainer = Trainer(model, TrainingArguments(str(folder / name), **settings), None, rows)
        callback = tw.compress_trainer(trainer, **options) if options else None
        trainer.train(resume_from_checkpoint=resumed)
        weights = torch.nn.utils.parameters_to_vector(model.parameters()).detach()
        torch.distributed.all_gather(both := [weights.clone(), weights.clone()], weights)
        assert torch.equal(*both)
        return weights, callback and callback.averages.report()["payload_bytes"]

    raw, raw_bytes = trained("raw", spec="raw")
    torch.testing.assert_close(raw, trained("stock")[0])
    whole, sent = trained("whole", spec="ef(int4)")
    assert torch.equal(
        trained("resumed", str(folder / "whole/checkpoint-2"), spec="ef(int4)")[0], whole
    )
    assert trained("local", sync_every=2)[1] < sent < raw_bytes / 2
    print("all alike")


@pytest.mark.long
def test_trainer_equals_itself_with_raw_and_resumes_what_is_compressed(tmp_path):
    assert "all alike" in forks.as_ranks(functools.partial(with_trainers, tmp_path), 2, tmp_path)


@pytest.mark.long
def test_a_checkpoint_written_beside_the_steps_resumes_to_the_bit(pool, tmp_path):
    words = [*TINY, "--data.path", text_in(tmp_path), "--steps=34", "--checkpoint.every=20"]
    whole, parted = tmp_path / "whole", tmp_path / "parted"
    pool.run(run, words, str(whole), world_size=2)
    pool.run(run, words, str(parted), False, Ending(crash_after=31), world_size=2)
    assert "after step 20" in pool.run(run, [], str(parted), True, world_size=2)[0].shown
    assert_equal_runs(whole, parted)

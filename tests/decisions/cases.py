"""The command lines whose decisions are recorded.

A case names its machines, and then its events: a command line, ``lose`` for the last machine, or
``gain`` for one more. ``record.py`` describes the machines, and writes the models and the data.
"""

CHATS = "finetune base chats.jsonl --out run"
MANY = "finetune base many.jsonl --out run"
GPT = "--data.path text.txt --model.layers 6 --out run"
LORA = "--model.path base --data.path chats.jsonl --lora.rank 4 --out run"
AGAIN = "finetune --resume run"
BUDGET = "predicted(entropy:3.7,by=token,weighted)"

CASES = [
    # Nothing is measured, and the defaults are those of train.
    ("cpu", f"train {GPT}"),
    ("cpu", f"train {GPT} --model.tied --train.epochs 1"),
    ("cpu", f"train {GPT} --parallel.data 2 --gradients local(int4,every=8)"),
    ("cpu", f"train {GPT} --forward auto --train.accumulate 2"),
    ("cpu", f"train {LORA} --nproc 4"),
    ("cpu", "train run.toml --train.epochs 2 --pipeline.microbatch-tokens 64"),
    ("cpu", f"train {GPT}", "train --resume run --nproc 3 --train.epochs 5"),
    ("cpu", f"train {GPT} --pipeline.ahead 3", "train --resume run --pipeline.schedule GPipe"),
    ("cpu", f"train {GPT} --parallel.data 2", "train --resume run --parallel.data 1"),
    (
        "cpu",
        f"train {GPT} --parallel.data 2 --parallel.sync-every 4 --parallel.overlap 1",
        "train --resume run --parallel.data 1",
    ),
    ("cpu", f"train {GPT}", "train --resume run --train.batch 8"),
    ("cpu", f"train {GPT} --nproc 3", "train --resume run --parallel.pipeline none"),
    ("cpu", f"train {GPT} --pipeline.cuts 1,2,3", "train --resume run --nproc 2"),
    ("cpu", f"train {GPT} --pipeline.cuts 1,2,3", "train --resume run --nproc 3"),
    ("cpu", f"train {GPT} --nproc 4", "train --resume run --parallel.data 2"),
    # The machines are laid out by the user.
    ("cpu cpu", f"start {GPT}"),
    ("cpu cpu", f"start {GPT} --link.rate 100mbit --checkpoint.every 7"),
    ("cpu cpu", f"start {GPT} --checkpoint.every none", "start --resume run"),
    ("cpu cpu", "start run.toml", "start --resume run --link.rate 100mbit"),
    ("cpu cpu", f"start {GPT} --link.rate 100mbit", "start --resume run"),
    ("cpu cpu", f"start {GPT} --parallel.data 2 --parallel.sync-every 30"),
    ("cpu cpu", f"start {GPT} --nprocs 2,1 --pipeline.deadline 900"),
    ("cpu cpu cpu", f"start {GPT} --nodes 3 --pipeline.cuts 1,4", "lose", "gain"),
    ("cpu cpu cpu", f"start {GPT} --nodes 3 --forward auto", "lose", "gain"),
    ("cpu cpu cpu", f"start {GPT} --nodes 3 --parallel.data 3", "lose", "lose", "gain"),
    (
        "cpu cpu cpu",
        f"start {LORA} --nodes 3",
        "lose",
        "start --resume run --backward int8",
        "gain",
    ),
    ("cpu cpu cpu", f"start {LORA} --nodes 3 --backward tokenwise:4", "lose", "gain"),
    ("cpu cpu cpu", f"start {LORA} --nodes 3 --forward {BUDGET}", "lose"),
    ("cpu cpu cpu", f"start {LORA} --nodes 3 --forward default --link.rate 100mbit", "lose"),
    ("cpu cpu cpu", f"start {GPT}", "start --resume run --nodes 3", "lose", "gain"),
    ("cpu cpu cpu", f"start {GPT}", "start --resume run --arrange all", "gain", "lose"),
    ("cpu cpu", f"train {GPT}", "start --resume run --nodes 2"),
    (
        "cpu cpu cpu",
        f"train {LORA} --backward tokenwise:4",
        "start --resume run --nodes 3 --train.recompute",
    ),
    (
        "cpu cpu",
        f"start {GPT} --parallel.data 2 --gradients local(int8,every=4) --parallel.elastic false",
        "lose",
        "gain",
    ),
    ("cpu cpu", f"start {LORA} --data.own"),
    # start measures its machines.
    ("cpu cpu", f"start {GPT} --arrange auto"),
    ("cpu cpu", f"start {GPT} --arrange all --link.rate 100mbit --pipeline.ahead 4", "lose"),
    ("cpu cpu", f"start {GPT} --arrange all --parallel.data 2 --parallel.sync-every 30"),
    ("cpu cpu", f"start {GPT} --arrange all --gradients local(int8,every=30)"),
    ("cpu cpu", f"start {GPT} --arrange all --model.tied --train.accumulate 2"),
    ("new new", f"start {LORA} --arrange auto"),
    ("small small", f"start {LORA} --arrange auto"),
    ("cpu cpu", "start run.toml --arrange auto"),
    ("cpu cpu", f"start {GPT} --arrange auto --nproc 2"),
    # finetune on one machine.
    ("cpu", CHATS),
    ("new", CHATS),
    ("half", CHATS),
    ("old", CHATS),
    ("small", CHATS),
    ("tiny", CHATS),
    ("new", f"{CHATS} --train.precision fp16"),
    ("half", f"{CHATS} --train.precision fp32"),
    ("new", f"{CHATS} --model.dtype int8 --lora.rank 8 --model.context 16"),
    ("new", f"{CHATS} --lora.rank none"),
    ("new", f"{CHATS} --train.batch 4 --train.accumulate 2 --pipeline.microbatches 2"),
    ("cpu", f"{CHATS} --steps 7 --data.validation 0 --lora.tokens 7,8"),
    ("cpu", f"{CHATS} --model.context 0 --data.loss all --export-to none --link.rate 1mbit"),
    ("cpu", f"{MANY} --train.eval-steps 9 --train.early-stopping-patience 2"),
    ("cpu", f"{MANY} --quick --train.load-best-model-at-end"),
    ("cpu", "finetune base text.txt --out run"),
    ("cpu", "finetune base text.txt --out run --model.context 48"),
    ("new", "finetune base pairs.jsonl --out run --dpo"),
    ("cpu", "finetune encoder classes.jsonl --out run --data.label label"),
    ("new", "finetune experts chats.jsonl --out run"),
    ("cpu", "finetune --config run.toml --lora.alpha 3"),
    ("cpu", CHATS, f"{AGAIN} --train.epochs 20"),
    ("new", CHATS, f"{AGAIN} --arrange auto --train.recompute"),
    # finetune without measuring.
    ("cpu", f"{CHATS} --arrange none"),
    ("new", f"{CHATS} --nproc 1"),
    ("half", f"{CHATS} --nproc 1"),
    ("old", f"{CHATS} --nproc 1"),
    ("old", f"{CHATS} --nproc 1 --train.precision fp16"),
    ("half", f"{CHATS} --nproc 1 --train.precision bf16"),
    ("new", f"{CHATS} --nproc 1 --train.precision fp32"),
    ("old new", f"{CHATS} --nodes 2 --pipeline.cuts 3"),
    ("cpu", f"{MANY} --nproc 4"),
    ("cpu", f"{MANY} --nproc 8 --train.epochs 4 --train.lr 0.001"),
    ("cpu", f"{MANY} --nproc 4 --train.epochs 2 --steps 500"),
    ("cpu cpu cpu cpu", f"{MANY} --nodes 4 --arrange none --parallel.data 2"),
    ("cpu", "finetune experts chats.jsonl --out run --nproc 2"),
    ("cpu cpu", f"{CHATS} --nodes 2 --data.own"),
    ("cpu cpu cpu", f"{CHATS} --nodes 3 --pipeline.cuts 2,5 --backward tokenwise:4", "lose"),
    ("cpu cpu cpu", f"{CHATS} --nodes 3 --pipeline.cuts 2,5", "lose", f"{AGAIN} --nodes 1"),
    ("cpu cpu cpu", f"{CHATS} --nodes 2 --pipeline.cuts 2", f"{AGAIN} --arrange all", "gain"),
    # finetune measures several machines.
    ("new new", f"{CHATS} --nodes 2"),
    ("old new", f"{CHATS} --nodes 2"),
    ("half new", f"{CHATS} --nodes 2 --arrange all"),
    ("small small", f"{CHATS} --nodes 2", "lose"),
    ("tiny tiny", f"{CHATS} --nodes 2"),
    ("new new new new", f"{MANY} --nodes 4 --arrange all --parallel.pipeline 4", "lose", "gain"),
    ("new new new new", f"{MANY} --nodes 4 --parallel.data 4"),
    ("new new new new", f"{MANY} --nodes 4 --parallel.data 1 --train.epochs 2"),
    ("new new new", f"{CHATS} --nodes 3 --parallel.data 1 --backward tokenwise:4", "lose"),
    (
        "new new new",
        f"{CHATS} --nodes 3 --parallel.data 1 --forward {BUDGET} --backward tokenwise:4",
        "lose",
    ),
    ("new new", f"{CHATS} --nodes 2 --arrange all --pipeline.schedule GPipe", "lose", "gain"),
    ("new new", f"{CHATS} --nodes 2 --parallel.data 2 --gradients int8", "lose", "gain"),
    ("new new", f"{CHATS} --nodes 2 --train.recompute-above 8 --pipeline.microbatches 2", "lose"),
    ("new new", f"{CHATS} --nodes 2 --lora.rank none --arrange all"),
    ("new new", "finetune experts chats.jsonl --out run --nodes 2"),
    ("new new", "finetune base pairs.jsonl --out run --dpo --nodes 2 --parallel.data 1"),
    ("new new", f"{CHATS} --nodes 2 --parallel.data 1", AGAIN, f"{AGAIN} --pipeline.cuts 2"),
    ("new new", f"{CHATS} --nodes 2 --parallel.data 1", f"{AGAIN} --nodes 1", "gain"),
    ("new new new", CHATS, f"{AGAIN} --nodes 2 --forward raw --backward raw", "gain"),
    ("new new", CHATS, f"{AGAIN} --nodes 2 --arrange all --pipeline.ahead 3"),
    # The first command ends before any machine has joined.
    ("new new new new", f"unmet {MANY} --nodes 4 --parallel.data 1", f"{AGAIN} --backward int8"),
    ("new new", f"unmet {CHATS} --nodes 2 --link.rate 100mbit", f"{AGAIN} --train.epochs 2"),
    (
        "new new",
        f"unmet {CHATS} --nodes 2 --arrange all --parallel.pipeline 2",
        f"{AGAIN} --arrange auto",
    ),
    ("new new", f"unmet {CHATS} --nodes 2", f"{AGAIN} --lora.rank none"),
    # Other commands take the settings of a run, or make the choices of finetune.
    ("cpu cpu", f"train {LORA} --nproc 4", "eval run", "eval run --nodes 2", "eval run --nproc 2"),
    ("cpu cpu", f"start {LORA} --nprocs 2,1", "generate run one --nodes 2", "generate run one"),
    ("cpu cpu", f"start {GPT} --model.tied", "generate run one --nodes 2", "eval run --nodes 2"),
    ("cpu", f"train {GPT} --parallel.data 2 --parallel.sync-every 4", "eval run text.txt"),
    ("cpu", "data base chats.jsonl"),
    ("cpu", "data base text.txt --model.context 48"),
    ("cpu", "plan base chats.jsonl --cards 3060,T4 --upload 20mbit --json"),
    ("cpu", "plan base many.jsonl --cards 4090 --nodes 4 --parallel.pipeline 4 --json"),
    ("cpu", "plan base chats.jsonl --cards 1080 --train.accumulate 2 --json"),
    ("cpu", f"plan {LORA} --links links.toml --train.accumulate 2 --json"),
    ("cpu", f"plan {GPT} --links links.toml --parallel.data 2 --json"),
]

_EACH_RELEASE = ("69e97e5", "126108d", "a89ab461", "bea3ee4c", "3cc7fdf6")
#: These begin in the folder of a run that a release has stored.
RELEASED = [
    *((x, "cpu", "train --resume delta") for x in _EACH_RELEASE),
    *((x, "cpu", "train --resume local-steps --parallel.data 1") for x in _EACH_RELEASE),
    *((x, "cpu cpu cpu", "start --resume delta --nodes 3") for x in _EACH_RELEASE),
    *((f"{x}/finetune/first", "cpu cpu", AGAIN, f"{AGAIN} --nodes 2") for x in _EACH_RELEASE[2:]),
    *(
        (f"{x}/finetune-{kind}/first", "cpu cpu cpu", AGAIN, "lose", "gain", f"{AGAIN} --nodes 3")
        for x in _EACH_RELEASE[2:]
        for kind in ("pipeline", "replicas")
    ),
    ("3cc7fdf6", "cpu cpu cpu", "start --resume weighted-prefix --nodes 3"),
    ("3cc7fdf6/finetune-dpo/first", "cpu cpu", f"{AGAIN} --arrange auto"),
    ("3cc7fdf6/rearranged-pipeline/first", "cpu cpu cpu", AGAIN, "gain"),
    ("3cc7fdf6/rearranged-replicas/first", "cpu cpu cpu", AGAIN, "gain"),
    ("3cc7fdf6/finetune-replicas/first", "cpu cpu", "forget the steps", AGAIN),
    ("bea3ee4c/finetune-replicas/first", "cpu cpu", "forget the steps", f"{AGAIN} --steps 9"),
]

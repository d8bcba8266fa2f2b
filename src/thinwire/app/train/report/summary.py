"""``summary.json``: the settings, results, traffic and bottleneck of a run."""

from __future__ import annotations

import dataclasses
import math
from typing import TYPE_CHECKING, Any

import torch

from thinwire import ranks
from thinwire.app.config.config import Config
from thinwire.app.planning.estimate import memory
from thinwire.app.runs.checkpoint.manifest import software_versions
from thinwire.app.train.report import step_costs
from thinwire.app.train.report.journal import Journal
from thinwire.app.train.report.timeline import estimate_microbatch_sizes
from thinwire.app.train.report.traffic import gather_reference_reports, gather_traffic
from thinwire.app.train.token_digests import hash_split

if TYPE_CHECKING:
    from thinwire.app.train.build import Run


def build_summary(run: Run, journal: Journal, scores: dict[str, float]) -> dict[str, Any]:
    """Return the summary of a finished run (collective).

    ``finish_run`` adds the entries on the validation, the examples and the divergences.

    Keys:
        val_*, test_*: The scores on the validation split and on a test split: ``val_loss``, and for
            some models ``val_perplexity``, ``val_accuracy`` and ``val_f1``. Compression is off,
            except for the scores whose names end in ``_codec``.
        val_loss_before: The validation loss before training.
        validation: The number of ``passes`` of the last validation, and whether the ``links`` were
            compressed for ``val_loss``. After a single pass, it equals ``val_loss_codec``.
        train_loss, train_*: The last finite training loss, and the other metrics of that step.
        steps, epochs: The steps and epochs that were trained.
        tokens, images, texts, pairs: The sum of this key over the steps in ``metrics.jsonl``.
        skipped_steps: The number of steps that were skipped because a value was not finite.
        best_step, planned_steps: The step of the result and the run's full length, if the run saves
            its best model.
        lowest_validation: The ``step`` and the ``samples`` of the best validation, if the last step
            is the result nevertheless.
        *_per_s, step_ms_median, train_s: The speed as in ``metrics.jsonl``, the median time of a
            step, and the time of all steps. Evaluation is not included.
        ahead: The last number of micro-batches by which the stages ran ahead, if it was set or
            changed.
        replica_steps, lost_replicas, replicas_apart: The steps of each replica, the replicas that
            were lost, and the relative distance between their weights, where replicas differ.
        saturation: With HALP, the largest share of a rank's values that saturated the grid.
        traffic: All bytes on the sockets, evaluation included, as ``sent_bytes``, and the
            ``uncompressed_bytes`` that torch would have sent. ``kinds`` has both for each kind of
            traffic.
        bits_per_value: The bits per value ``forward`` and ``backward`` over the whole run, with
            headers.
        links, exchanges, tensor: The traffic of each link between stages, from each rank to other
            replicas, and of tensor parallelism.
        control: The traffic of step headers, losses and norms, whose ``edge`` is -1.
        references: The cache at each end of a link.
        bound: The costs of a step, and the one ``by`` which the run is limited: ``compute``,
            ``link``, ``latency`` or ``codec``. ``next`` is the setting to try, and ``sentence`` and
            ``brief`` say the same in words.
        busy: The share of the step time in which each rank computes.
        cpu: Each rank's CPU time for a step (``step_ms``), and the part of it that compression
            takes (``codec_ms``, ``codec_share``).
        memory: Each rank's ``device``, and its measured ``device_peak`` and ``ram_peak`` in bytes.
            A pretrained model also has an ``estimate`` of its ``weights``, ``gradients``,
            ``optimizer``, ``activations`` and ``runtime``, which is the allocator's reserve, and on
            a CPU the libraries.
        checkpoints: Their ``count`` and ``bytes``, and the ``seconds`` for which saving has stopped
            training. The other times exclude these.
        examples: With ``--train.examples``, each held-out ``prompt`` with the answers ``before``
            and ``after`` training.
        explanation: With ``--dpo``, the closing sentence on ``val_rewards/accuracies``.
        base_divergence: The ``dtype`` of quantized weights, their divergence ``kl`` from the
            original ones, and the ``tokens`` and training ``samples`` on which it was measured.
        link_divergence: The divergence that compression has caused: the mean ``kl``, the
            ``last_kl``, the ``tokens`` and the allowed ``bound``. It also has the
            ``most_added_bits``, and ``is_short`` if these did not suffice.
        images: For chats with images, how many the last start has ``encoded``, and in how many
            ``seconds``.
        prefix_saving: The estimated share of positions that a shared prefix saves.
        data: The ``source``, its ``sha256``, the ``validation_digest`` of the validation tokens,
            what was ``left_out``, and ``notes``. Pretrained models add ``train_tokens`` (for large
            files, those of the drawn part), ``validation_tokens``, ``test_tokens``,
            ``context``, ``classes``, the number of ``cut`` texts, and the distinct ``images`` with
            their ``image_tokens``. The built-in GPT adds ``train_bytes`` and ``validation_bytes``.
            Image classifiers add ``train_images``, ``validation_images``, ``test_images``,
            ``shape``, ``classes``, ``mean`` and ``std``.
        parameters, seed, versions, config: The model's number of parameters, the seed, the software
            versions and all settings.
        threads: The number of threads, on which the last digits of sums and losses depend.
    """
    config = run.config
    data = run.data
    unit = run.task.unit
    per_rank = ranks.gather_json(journal.clock.seconds_by_activity())
    cached = gather_reference_reports(run)
    held = memory.gather_memory_stats(run.need, run.place.device)
    sent = gather_traffic(run, all_pipelines=True)  # last, since the gathers above count as traffic
    links = sent.links
    hops = len({link["edge"] for link in links})
    timed = journal.clock.steps  # a run resumed on other processes is timed from there on
    latency_s = run.machines.latency or 0.0
    bandwidth = run.machines.bandwidth
    sending_s = 8 * sent.total["sent_bytes"] / bandwidth if bandwidth else math.inf
    sizes = estimate_microbatch_sizes(run)
    costs = step_costs.compute_step_costs(
        per_rank, timed, hops, config, latency_s, sizes, sending_s, journal.depth
    )
    train_s = per_rank[0]["step_s"]
    coded = links + sent.exchanges + sent.tensor_parallel
    flag = step_costs.suggest_flag(costs, coded, config, journal.depth)
    replicas = _summarize_replicas(run, journal)
    best: dict[str, Any] = {}
    if journal.best.step:
        best = {"best_step": journal.best.step, "planned_steps": run.steps}
        if not config.train.keeps_best:  # ``best_step`` always names the run's model.
            lowest = {"step": journal.best.step, "samples": len(run.samples.validation)}
            best |= {"best_step": journal.step, "lowest_validation": lowest}
    images = run.encoding and {"encoded": run.encoding.encoded, "seconds": run.encoding.seconds}
    return {
        "train_loss": journal.loss,
        **{f"train_{name}": value for name, value in journal.metrics.items()},
        **scores,
        **replicas,
        **_gather_halp_saturation(run),
        **({"ahead": journal.depth} if journal.depth else {}),
        f"{unit}_per_s": journal.clock.processed / train_s,
        "step_ms_median": journal.clock.median_ms,
        "train_s": train_s,
        "steps": journal.step,
        "skipped_steps": _count_skipped_steps(run, journal),
        "epochs": math.ceil(journal.step / run.steps_per_epoch),
        **best,
        unit: journal.tokens,
        "links": links,
        "exchanges": sent.exchanges,
        **({"tensor": sent.tensor_parallel} if sent.tensor_parallel else {}),
        "bits_per_value": {d: mean_bits_per_value(links, d) for d in ("forward", "backward")},
        "references": cached,
        "control": sent.control,
        "traffic": sent.total,
        "bound": {
            **dataclasses.asdict(costs),
            "by": costs.bottleneck,
            "next": flag,
            "sentence": step_costs.describe_bottleneck(costs, coded, config, flag),
            "brief": step_costs.summarize_bottleneck(costs, coded, run.steps, config, flag),
        },
        "memory": held,
        "busy": [min(1.0, rank["compute_s"] / rank["step_s"]) for rank in per_rank],
        "cpu": cpu_costs_per_step(per_rank, timed),
        "checkpoints": dataclasses.asdict(journal.checkpoints),
        "data": {
            "source": data.source,
            "sha256": data.sha256,
            "validation_digest": hash_split(config, data, "val"),
            "left_out": [item.to_json() for item in data.left_out],
            "notes": [*data.notes],
            **data.statistics,
        },
        **({"images": images} if images else {}),
        "prefix_saving": run.microbatching.sharing.saving,
        "parameters": run.model.num_parameters,
        "seed": config.train.seed,
        "threads": torch.get_num_threads(),
        "versions": software_versions(),
        "config": _list_settings(config),
    }


def _count_skipped_steps(run: Run, journal: Journal) -> int:
    """Return how many steps were not finite. With local steps, each replica skips its own."""
    skipped = journal.health.skipped
    # An elastic replica has a summary of its own.
    if run.replicas.reducer is not None or run.config.parallel.elastic:
        return skipped
    return int(sum(run.replicas.gather(skipped)))


def _gather_halp_saturation(run: Run) -> dict[str, float]:
    """Return the largest share of a rank's values that saturated HALP's grid."""
    optimizer: Any = run.optimizer
    if not hasattr(optimizer, "saturation"):
        return {}
    optimizer.steps = run.steps  # a resumed run may have taken none
    return {"saturation": max(ranks.gather_json(optimizer.saturation))}


def _summarize_replicas(run: Run, journal: Journal) -> dict[str, Any]:
    """Return the divergence of replicas, the lost ones, and the steps of each, where they apply."""
    fields: dict[str, Any] = {
        "replicas_apart": run.replicas.divergence,
        "lost_replicas": run.replicas.lost,
    }
    if run.config.parallel.sync_seconds is not None:
        fields["replica_steps"] = run.replicas.gather(journal.clock.steps)
    return {name: value for name, value in fields.items() if value}


def mean_bits_per_value(links: list[dict[str, Any]], direction: str) -> float | None:
    """Return the bits per value in one direction over the run, with first visits and headers."""
    counted_links = [link for link in links if link["direction"] == direction and link["values"]]
    if not counted_links:
        return None
    sent = sum(link["payload_bytes"] + link["header_bytes"] for link in counted_links)
    return float(8 * sent / sum(link["values"] for link in counted_links))


def cpu_costs_per_step(per_rank: list[dict[str, float]], steps: int) -> list[dict[str, float]]:
    """Return each rank's CPU time per step, and the share of compression in it."""
    return [
        {
            "step_ms": 1e3 * rank["cpu_s"] / steps,
            "codec_ms": 1e3 * rank["codec_s"] / steps,
            "codec_share": rank["codec_s"] / rank["cpu_s"],
        }
        for rank in per_rank
    ]


def _list_settings(config: Config) -> dict[str, Any]:
    """Return the settings by section, without the fields that only say where they come from."""
    sections = dataclasses.asdict(config)
    del sections["given"]
    del sections["model"]["kept"]
    return sections

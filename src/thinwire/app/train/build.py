"""Builds the parts of a run on one rank: samples, stages, links, pipeline and optimizer."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import itertools
import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

import thinwire as tw
from thinwire import optim, ranks
from thinwire.app.config.config import QUANTIZED, Config, ConfigError, ResolvedConfig, TrainConfig
from thinwire.app.config.plans import build_plan
from thinwire.app.config.quantities import get_latency, get_rate
from thinwire.app.planning import precision
from thinwire.app.planning.estimate import memory, storage
from thinwire.app.planning.resolve.choosing import build_sampler
from thinwire.app.planning.threads import count_idle_threads
from thinwire.app.planning.waiting import wait_for_all_ranks
from thinwire.app.runs.checkpoint import checkpoint_part, weights
from thinwire.app.tasks.base import IGNORED, Data, Model, Task, list_stages
from thinwire.app.tasks.batches import (
    Batch,
    BatchSampler,
    SampleLengths,
    Samples,
    Splits,
    share_among_present,
)
from thinwire.app.tasks.microbatches import (
    Microbatching,
    Shape,
    divide_among_replicas,
    estimate_run_lengths,
    make_filler_batch,
)
from thinwire.app.tasks.registry import task_of
from thinwire.app.tasks.stage import BuiltInStage
from thinwire.app.train import fast_edges, out_of_memory
from thinwire.app.train.images import Encoding, encode_images
from thinwire.app.train.place import RankPlace
from thinwire.app.train.replicas import Groups, Replicas, create_groups
from thinwire.app.train.report.machine_table import Machines
from thinwire.app.train.slices import TensorParallelShards
from thinwire.app.train.tied_embedding import TiedEmbedding, choose_embedding_owner
from thinwire.app.train.trial_step import dry_run_longest_batches
from thinwire.models.activation_checkpointing import Checkpointing
from thinwire.models.linear_attention import compile_kernels
from thinwire.network.tls.group import make_transport
from thinwire.optim.registry import OptimizerSpec
from thinwire.pipeline.link.probing import ProbePass
from thinwire.pipeline.stage import IMAGE_IDS
from thinwire.utils import devices
from thinwire.utils.cgroups import get_allowed_cores
from thinwire.utils.console.words import Detail, counted

_SCAN_CHUNK = 256  # samples at a time, in the search for one with a target


class ReplicaBatch(NamedTuple):
    """This replica's batch in a step.

    Attributes:
        epoch: The epoch, from 0.
        indices: The indices of the samples.
        num_targets: The number of valid targets in the batches of all replicas.
        drawn: The samples that the sampler has drawn for each replica.
        is_part: Whether this is only a part of the step, as ``Run.split_into_updates`` makes them.
    """

    epoch: int
    indices: Tensor
    num_targets: int
    drawn: tuple[Tensor, ...] = ()
    is_part: bool = False


@dataclass(frozen=True)
class Run:
    """The parts of a run on this rank."""

    config: ResolvedConfig
    place: RankPlace
    task: Task
    data: Data
    samples: Splits
    model: Model
    microbatching: Microbatching
    stages: list[BuiltInStage]
    pipeline: tw.Pipeline
    optimizer: torch.optim.Optimizer
    replicas: Replicas
    groups: Groups
    busy_s: Callable[[], float] | None  # how long the emulated link was busy sending
    cache_summary: str | None  # a description of this rank's cache of references
    scale: precision.LossScale
    fallback: precision.Fallback
    cached_share: float  # of the samples whose references fit
    tensor_shards: TensorParallelShards | None = None
    #: The devices of the run, and the slowest link between its machines.
    machines: Machines = dataclasses.field(default_factory=Machines)
    need: memory.MemoryNeed | None = None  # of this rank, as estimated
    embedding: TiedEmbedding = dataclasses.field(default_factory=TiedEmbedding)
    encoding: Encoding | None = None  # of the images, if there are any

    def named_tensors(self) -> dict[str, Tensor]:
        """Return the parameters and buffers that this rank saves, by name."""
        trained = self.embedding.drop_borrowed(self.model.named_tensors(self.stages))
        return trained | self.model.constant_tensors(self.stages)

    def collect_state(self) -> dict[str, weights.Entry]:
        """Return the weights and optimizer state of this rank's stages.

        This is collective among their tensor-parallel shards.
        """
        tensors = self.named_tensors()
        entries = weights.collect_entries(tensors, self.optimizer)
        if self.tensor_shards is None:
            return entries
        return self.tensor_shards.gather_entries(entries, tensors)

    def load_state(self, entries: dict[str, weights.Entry]) -> None:
        """Load saved weights and optimizer state. Raises ValueError if they don't fit."""
        tensors = self.named_tensors()
        if self.tensor_shards is not None:
            entries = self.tensor_shards.shard_entries(entries, tensors)
        weights.load_entries(entries, tensors, self.optimizer)

    def annotate_oom(self) -> contextlib.AbstractContextManager[None]:
        """Return a context that adds a breakdown of the memory to an out-of-memory error."""
        return out_of_memory.annotate_oom(self.place.device, self.stages, self.optimizer)

    @functools.cached_property
    def stopwatch(self) -> devices.Stopwatch:
        """Times the optimizer on the device."""
        return devices.Stopwatch(self.place.device)

    @functools.cached_property
    def sampler(self) -> BatchSampler:
        """The order in which samples are trained on."""
        return build_sampler(self.config, self.task, self.samples.training)

    @functools.cached_property
    def lengths(self) -> SampleLengths:
        """The lengths of the training samples, from which steps are estimated."""
        return estimate_run_lengths(self.config, self.samples.training, self.model)

    def iter_batches(self, done: int = 0) -> Iterator[ReplicaBatch]:
        """Yield this replica's batches after the first ``done`` steps, without end."""
        for epoch, drawn in self.sampler.iter_steps(done):
            indices = drawn
            if self._divides_by_tokens:
                samples_of_step = torch.cat(indices)
                indices = tuple(
                    divide_among_replicas(self.config, self.samples.training, samples_of_step)
                )
            own_targets = self.config.data.own_targets
            if own_targets:  # This replica knows only the sizes of the others' samples.
                targets = sum(
                    own_targets[replica][sample]
                    for replica, samples in enumerate(indices)
                    for sample in samples.tolist()
                )
            else:
                targets = self.samples.training.count_targets(torch.cat(indices))
            yield ReplicaBatch(epoch, indices[self.place.data_shard], targets, drawn)

    def split_into_updates(self, batch: ReplicaBatch, members: list[int]) -> list[ReplicaBatch]:
        """Return this replica's batch for each update of the weights in a step.

        A step has the same samples whichever ``members`` are present. If replicas are absent, the
        others need several updates for them, since their memory is planned for their own shares.
        """
        shares = self.config.shares
        if len(members) == len(shares):
            return [batch]
        replica = self.place.data_shard
        samples = share_among_present(batch.drawn, shares, members)
        # Replicas that exchange in each update must make equally many.
        in_step = [replica] if self.replicas.reducer is None else members
        num_updates = max(1, *(math.ceil(len(samples[k]) / shares[k]) for k in in_step))
        parts = {k: indices.tensor_split(num_updates) for k, indices in samples.items()}
        updates = []
        for number, indices in enumerate(parts[replica]):
            of_all = torch.cat([parts[k][number] for k in members])
            # The pipeline divides this number by all slots, but averages over the members.
            targets = self.samples.training.count_targets(of_all) * len(shares) // len(members)
            updates.append(ReplicaBatch(batch.epoch, indices, targets, is_part=True))
        return updates

    def load_batch(self, batch: ReplicaBatch) -> Batch:
        """Return the samples of a batch, or a filler if this replica has none in the step."""
        training = self.samples.training
        min_rows = self.task.min_rows * self.microbatching.min_samples
        # An epoch's last batch may have been drawn for fewer micro-batches than the run has now.
        may_be_short = bool(self.config.parallel.sampling) or batch.is_part
        needs_rows = may_be_short and not self.microbatching.has_own_widths
        if len(batch.indices):
            samples = training.get_batch(batch.indices, batch.epoch)
        elif needs_rows:
            samples = training.get_batch(batch.indices.new_zeros(1), batch.epoch)
            samples = dataclasses.replace(samples, target=torch.full_like(samples.target, IGNORED))
        else:
            return make_filler_batch(training)
        if needs_rows and len(samples.inputs) < min_rows:
            return training.pad_batch(samples, min_rows)
        return samples

    @functools.cached_property
    def _divides_by_tokens(self) -> bool:
        """Whether the replicas divide each step anew, so that none waits long for another."""
        parallel = self.config.parallel
        if parallel.data == 1 or parallel.sync_every or self.config.data.own:
            return False
        # A link that caches samples needs to see the same ones again.
        stays = parallel.shards == "fixed" and self.pipeline.link_schemes.needs_keys
        return self.microbatching.has_own_widths and not stays

    @property
    def steps_per_epoch(self) -> int:
        return self.sampler.steps_per_epoch

    @property
    def is_leader(self) -> bool:
        """Whether this is the first rank of the first remaining replica, and keeps records."""
        lost = self.replicas.lost
        size = self.place.world_size // self.place.replicas
        return self.place.rank == size * next(k for k in itertools.count() if k not in lost)

    @functools.cached_property
    def needs_closure(self) -> bool:
        """Whether the optimizer computes the gradients itself, as HALP does."""
        return optim.optimizer(self.config.train.optimizer).takes_closures

    @functools.cached_property
    def norm_layers(self) -> list[nn.Module]:
        """The normalization layers of this rank that keep running statistics."""
        modules = nn.ModuleList(self.stages).modules()
        return [module for module in modules if getattr(module, "track_running_stats", False)]

    def tolerate_lost_ranks(self) -> contextlib.AbstractContextManager[None]:
        """Return a context in which ``parallel.keep_going`` holds for all ranks (collective)."""
        place = self.place
        deadline = self.config.pipeline.first_deadline
        if not self.config.parallel.keep_going or place.replicas == 1:
            return contextlib.nullcontext()
        everyone = make_transport([*range(place.world_size)], deadline)
        return ranks.surviving(everyone, place.world_size // place.replicas, deadline)

    def is_due(self, step: int, interval: int) -> bool:
        """Return whether something that happens every ``interval`` steps is due after ``step``.

        With local steps it waits for the end of the round, when the replicas are equal.
        """
        round_steps = self.config.parallel.sync_every or 1
        ends_round = step % round_steps == 0
        return ends_round and step // interval > (step - round_steps) // interval

    def evaluate_batch(self, batch: Batch, samples: Samples, codec: bool) -> tw.EvalResult:
        """Run the forward pass of a batch of ``samples``, with the plan's codecs or without."""
        return self.evaluate_split(*self.microbatching.split_batch(batch, samples), codec)

    def evaluate_split(
        self, batch: Batch, shapes: list[Shape] | None, codec: bool, probe: ProbePass | None = None
    ) -> tw.EvalResult:
        """Like ``evaluate_batch``, for a batch that has been split into micro-batches."""
        inputs, context = self.prepare_inputs(batch, codec)
        run_pass = functools.partial(
            self.pipeline.eval,
            *inputs,
            target=batch.target,
            lengths=batch.lengths,
            codec=codec,
            context=context,
            microbatch_shapes=shapes,
            extras=batch.extras,
            probe=probe,
        )
        result = run_pass()
        if math.isfinite(result.loss_sum) or not self.fallback.is_pending:
            return result
        self.fallback.leave_float16("an evaluation overflows")
        return run_pass()

    def prepare_inputs(
        self, batch: Batch, codec: bool = True
    ) -> tuple[tuple[Tensor, ...], dict[str, Tensor] | None]:
        """Return the first stage's inputs, and the context if a link or a stage needs one."""
        if self.data.images is None:
            needs_context = codec and self.pipeline.required_context
            return batch.model_inputs(), batch.context if needs_context else None
        # A few images would fill the tables in which links predict by tokens.
        plain = dataclasses.replace(batch, inputs=self.data.images.table.to_plain(batch.inputs))
        return plain.model_inputs(), plain.context | {IMAGE_IDS: batch.inputs}

    @property
    def steps(self) -> int:
        return self.config.train.steps or self.config.train.epochs * self.steps_per_epoch

    @property
    def dense_steps(self) -> int:
        """The number of steps without compression at the start of the run."""
        plan = self.config.plan
        return max(plan.dense_steps, plan.dense_epochs * self.steps_per_epoch)

    @property
    def epochs(self) -> int:
        return math.ceil(self.steps / self.steps_per_epoch)

    def close(self) -> None:
        """Release the transports."""
        ranks.count_anew()
        self.pipeline.close()
        self.replicas.close()
        if self.tensor_shards is not None:
            self.tensor_shards.collective.close()


def _check_sample_counts(config: Config, data: Data, samples: Splits) -> None:
    """Refuse data with too few samples to train on."""
    count = samples.training.epoch_size
    asked = config.train.samples
    if asked is not None and count < asked:
        raise ConfigError(
            f"train.samples is {asked}, but {data.source} has {counted(count, 'sample')} to train "
            "on; lower it or leave it out"
        )
    replicas = config.parallel.data
    counts = build_sampler(config, task_of(config), samples.training).counts.tolist()
    for replica in reversed(range(replicas)):
        microbatches = config.num_microbatches(replica)
        try:
            task_of(config).check_sample_count(config, data, counts[replica], microbatches)
        except ConfigError as error:
            if replicas > 1:
                raise ConfigError(f"replica {replica}: {error}") from None
            raise error from None


def _list_shown_images(config: Config, data: Data, is_trained: bool) -> list[int]:
    if data.images and config.data.unanswered:  # Questions are in no sample.
        return [*range(len(data.images.table))]
    return data.list_images(is_trained)


def _check_samples(config: Config, data: Data, samples: Splits, is_trained: bool) -> None:
    """Refuse data with too few samples, or with nothing to predict in them."""
    if is_trained:
        _check_sample_counts(config, data, samples)
    if not len(samples.validation) and (config.train.keeps_best or config.compare):
        purpose = "--compare" if config.compare else "keeping the best model, or stopping early,"
        raise ConfigError(
            f"{purpose} needs a validation loss, but nothing is held out; set --data.validation, "
            "as 0.05"
        )
    if config.data.unanswered:  # Questions have nothing to predict.
        return
    for purpose, split in (("train", samples.training), ("validate", samples.validation)):
        chunks = torch.arange(len(split)).split(_SCAN_CHUNK)
        if len(split) and not any(map(split.count_targets, chunks)):
            raise ConfigError(
                f"{data.source} has nothing to {purpose} on: no sample has anything to be "
                "predicted; give more, or raise --model.context"
            )


def _count_seen_samples(config: Config, sampler: BatchSampler, training: Samples) -> int:
    """Return the most samples that the links of one replica may have to cache."""
    # A replica that outlives the others gets their samples too.
    if config.parallel.shards != "fixed" or config.parallel.is_tolerant:
        return training.num_visited
    # A replica has a shard of its own, but those of a mix that rotate may come to any.
    return int(sampler.counts.max()) + training.num_visited - training.epoch_size


def build_run(
    config: ResolvedConfig,
    data: Data,
    place: RankPlace,
    rank_folder: Path,
    is_on_disk: bool = False,
    check_memory: Callable[[Model, Samples, int], memory.MemoryNeed | None] = lambda *args: None,
    try_batches: bool = False,
    saved_bytes: int | None = None,
    allow: Callable[[Model, Samples, int], storage.Allowance | None] = lambda *args: None,
    is_trained: bool = True,
) -> Run:
    """Cut the data into samples, and build this rank's stages, its pipeline and its optimizer.

    Args:
        config: The run's settings.
        data: The data to train and validate on.
        place: This process's rank and device.
        rank_folder: The folder of this rank alone, which need not exist yet.
        is_on_disk: Whether a resumed run has references on disk, which will be brought here.
        check_memory: Estimates this rank's memory before the model is loaded. It is given the
            model, its samples, and the bytes of the references that this rank keeps in RAM.
        try_batches: Whether the stages try their widest micro-batches once they are loaded.
        saved_bytes: The space that a resumed run takes on the disk of ``rank_folder``.
        allow: Returns the room for the references of the samples, at so many ends of links.
        is_trained: Whether the training samples are used, and not only the held-out ones.
    """
    task = task_of(config)
    model = task.build_model(config, data)
    samples = task.build_splits(config, data).suit_model(model)
    _check_samples(config, data, samples, is_trained)
    # A machine that only scores lacks the training samples, and must share the same prefixes.
    typical = samples.training if is_trained else (samples.validation or samples.test)
    microbatching = Microbatching.from_config(config, model, place.data_shard, typical)
    # Images go first, since references take the disk space that is left.
    shown = _list_shown_images(config, data, is_trained)
    encoding = encode_images(config, data.images, shown, model, place) if data.images else None
    sampler = build_sampler(config, task, samples.training)
    count = _count_seen_samples(config, sampler, samples.training)
    need = storage.estimate_ref_storage(
        config, model, place.pipeline_rank, count, samples.training.variants
    )
    need = storage.subtract_padding(need, config, model, samples.training)
    tables = storage.check_table_memory(config, model, place.pipeline_rank, place.local_world_size)
    references = storage.choose_storage(
        config,
        need,
        rank_folder / checkpoint_part.REFERENCES,
        place.local_world_size,
        is_on_disk,
        saved_bytes,
        allow(model, samples.training, need.ends),
    )
    cached_share = storage.estimate_cached_share(need, references)
    reference_bytes = round(min(cached_share * need.total, references.ram or math.inf))
    estimate = check_memory(model, samples.training, reference_bytes)

    groups = create_groups(config)
    transport, between, busy_s = build_transports(config, place)
    stages = _load_stages(config, model, samples, place, estimate, try_batches)
    fallback = precision.Fallback(config, stages, place.rank)
    embedding = choose_embedding_owner(config, model, stages, place.device)
    slices = None
    if place.tensor_size > 1:
        layers = model.sharded_layers(stages)
        slices = TensorParallelShards(
            config, layers, _open_side_transport(transport, config, place.tensor_ranks)
        )
    optimizer = build_optimizer(
        config.train,
        stages,
        embedding.borrowed,
        transport=between or tw.MemoryTransport(1),
        deadline=config.pipeline.first_deadline,
        steps_of_epoch=sampler.steps_per_epoch,
    )
    tensors = embedding.drop_borrowed(model.named_tensors(stages))
    replicas = Replicas(config, tensors, between, optimizer, groups, place.data_shard)
    schedule, wrapped = _build_schedule(config, place, model, microbatching, stages, groups)
    pipeline = tw.Pipeline(
        schedule,
        wrapped,
        build_plan(config.plan),
        transport=transport,
        max_grad_norm=config.train.clip or None,
        deadline=config.pipeline.deadline,
        first_deadline=config.pipeline.first_deadline,
        window=config.pipeline.window,
        tied=model.tied_parameters(stages),
        references=references,
        skip_frozen=config.pipeline.skip_frozen,
        reducer=replicas.reducer,
        slices=slices,
        coding=config.pipeline.coding,
        tied_rows=embedding.name,
        samples_return=True,  # The run has chosen its schemes by its epochs.
    )
    if not optim.optimizer(config.train.optimizer).takes_closures:  # They can't skip a pass.
        pipeline.tolerate_nonfinite()
    ranks.count_into(pipeline.link_counters()[-1].training)  # with the pipeline's own messages

    storage.check_refs_fit_device(need, references, pipeline.references_device)
    description = storage.describe_references(
        config, model, need, references, stages, place.device, pipeline.references_device
    )
    cache_summary = "\n".join(filter(None, [description, tables]))
    if isinstance(description, Detail):  # Prediction tables are shown only with their references.
        cache_summary = Detail(cache_summary)
    return Run(
        config=config,
        place=place,
        task=task,
        data=data,
        samples=samples,
        model=model,
        microbatching=microbatching,
        stages=stages,
        pipeline=pipeline,
        optimizer=optimizer,
        replicas=replicas,
        groups=groups,
        busy_s=busy_s,
        cache_summary=cache_summary or None,
        scale=precision.LossScale(config.train.precision == "fp16" or fallback.repeats_steps),
        fallback=fallback,
        cached_share=cached_share,
        tensor_shards=slices,
        need=estimate,
        embedding=embedding,
        encoding=encoding,
    )


def _load_stages(
    config: Config,
    model: Model,
    samples: Splits,
    place: RankPlace,
    need: memory.MemoryNeed | None,
    trains: bool,
) -> list[BuiltInStage]:
    """Build this rank's stages and try them, for which the other ranks wait (collective)."""
    with wait_for_all_ranks(config.pipeline.first_deadline):
        stages = build_stages(config, model, place)
        with out_of_memory.annotate_oom(place.device, stages):
            compile_kernels(stages, trains, generates=bool(config.train.examples) or not trains)
        if trains:
            dry_run_longest_batches(config, model, stages, samples, place, need)
    return stages


def build_transports(
    config: Config, place: RankPlace
) -> tuple[tw.Transport, tw.Transport | None, Callable[[], float] | None]:
    """Create this rank's transports (collective).

    Returns:
        The transport within a replica; the transport between replicas, if there can be several;
        and, if the link is emulated, a function that returns the seconds spent on sending.
    """
    is_in_memory = config.link.transport == "memory"
    inner: tw.Transport
    if is_in_memory:
        inner = tw.MemoryTransport()
    else:
        inner = make_transport(place.pipeline_ranks, config.pipeline.first_deadline)
    rate = get_rate(config.link)
    latency = get_latency(config.link)
    emulated = None if rate is None else tw.EmulatedTransport(inner, rate, latency)
    between: tw.Transport | None = None if place.coordinator is None else tw.MemoryTransport(1)
    if place.replicas > 1:
        between = _open_side_transport(emulated or inner, config, place.data_ranks)
    if emulated is None:
        return inner, between, None
    hosts = [emulated]
    if is_in_memory:  # Each stage is a host of its own.
        hosts = [emulated.endpoint(stage) for stage in range(config.num_stages)]
    return emulated, between, lambda: max(host.busy_seconds for host in hosts)


def _open_side_transport(base: tw.Transport, config: Config, members: list[int]) -> tw.Transport:
    return share_emulated_link(make_transport(members, config.pipeline.first_deadline), base)


def share_emulated_link(transport: tw.Transport, base: tw.Transport) -> tw.Transport:
    """Return ``transport``, over the emulated link of ``base`` if that has one."""
    if not isinstance(base, tw.EmulatedTransport):
        return transport
    return tw.EmulatedTransport(transport, base.rate, base.latency, beside=base)


def build_stages(config: Config, model: Model, place: RankPlace) -> list[BuiltInStage]:
    """Build this rank's stages on its device. Their weights do not depend on the cuts."""
    indices = list_stages(config, place.pipeline_rank)
    with out_of_memory.annotate_oom(place.device):
        with _use_idle_cores_to_quantize(config, place):
            stages = precision.load_stages(model, indices, config, place.device)
        model.reduce_memory(stages)
    tokens = config.recompute_above(place.rank)
    if tokens:
        for stage in stages:
            vars(stage)["checkpointing"] = Checkpointing(stage, tokens)
    for stage in stages:
        model.wrap_stage(stage)
    return stages


@contextlib.contextmanager
def _use_idle_cores_to_quantize(config: Config, place: RankPlace) -> Iterator[None]:
    """Give a rank with a quantized base its whole share of the idle cores, within the block.

    It computes with fewer threads if its stages share a process, or if it resumes a run that had
    fewer. The codes do not depend on the threads.
    """
    before = torch.get_num_threads()
    has_all_cores = before * place.local_world_size >= len(get_allowed_cores())
    if has_all_cores or config.model.dtype not in QUANTIZED:
        yield
        return
    torch.set_num_threads(max(before, count_idle_threads(config) // place.local_world_size))
    try:
        yield
    finally:
        torch.set_num_threads(before)


def _build_schedule(
    config: Config,
    place: RankPlace,
    model: Model,
    microbatching: Microbatching,
    stages: list[BuiltInStage],
    groups: Groups,
) -> tuple[Any, list[tw.PipelineStage]]:
    """Return torch's schedule over ``stages``, and the stages as it runs them."""
    rows = microbatching.declared_rows
    wrapped = []
    edge_groups = fast_edges.create_nccl_groups(config, place.pipeline_ranks, place.device)
    for stage in stages:
        args, outputs = model.meta_stage_io(stage.stage_index, config.num_stages, rows)
        wrapped.append(
            tw.PipelineStage(
                stage,
                stage.stage_index,
                config.num_stages,
                place.device,
                input_args=args,
                output_args=outputs,
                group=groups.pipeline,
                edge_groups=edge_groups,
            )
        )
    schedule = tw.build_schedule(
        config.pipeline.schedule,
        wrapped,
        microbatching.count_schedule_slots(),
        task_of(config).build_loss(model),
        config.pipeline.depth,
    )
    return schedule, wrapped


def build_optimizer(
    config: TrainConfig, stages: list[BuiltInStage], borrowed: Tensor | None = None, **kwargs: Any
) -> torch.optim.Optimizer:
    """Build the optimizer of this rank's trainable parameters, except for a ``borrowed`` one.

    Weight decay applies only to matrices and convolutions. ``kwargs`` has the arguments that some
    optimizers need, such as the transport for one that exchanges with other replicas.
    """
    # Stages may share a parameter, which the optimizer must get only once.
    parameters = {id(p): p for stage in stages for p in stage.parameters() if p.requires_grad}
    parameters.pop(id(borrowed), None)
    matrices = [p for p in parameters.values() if p.ndim >= 2]
    vectors = [p for p in parameters.values() if p.ndim < 2]
    groups: list[dict[str, list[nn.Parameter] | float]] = [
        {"params": matrices, "weight_decay": config.weight_decay},
        {"params": vectors, "weight_decay": 0.0},
    ]
    spec = _apply_adam_settings(optim.optimizer(config.optimizer), config)
    if not parameters and not spec.takes_closures:  # a frozen stage, which some optimizers refuse
        return torch.optim.SGD(groups, config.lr)
    return spec.over(groups, config.lr, seed=config.seed, **kwargs)


def _apply_adam_settings(spec: OptimizerSpec, config: TrainConfig) -> OptimizerSpec:
    """Return ``spec`` with the betas and the epsilon that the user has set."""
    overrides = config.adam_beta1, config.adam_beta2, config.adam_epsilon
    if overrides == (None, None, None):
        return spec
    fields = vars(spec)
    if not {"betas", "eps"} <= fields.keys():
        raise ConfigError(f"{config.optimizer} has no betas and epsilon; leave --train.adam-… out")
    pairs = zip(overrides, (*fields["betas"], fields["eps"]), strict=True)
    *betas, eps = (old if new is None else new for new, old in pairs)
    return type(spec)(**fields | {"betas": tuple(betas), "eps": eps})

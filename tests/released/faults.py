"""Changes to a resumed run, with which the guard itself is tested. Each is a context manager."""

import dataclasses
from unittest import mock

import torch

from thinwire.app.runs.checkpoint import weights
from thinwire.app.tasks.batches import BatchSampler
from thinwire.app.tasks.pretrained.samples import TextSamples
from thinwire.app.train import trainer
from thinwire.app.train.replicas import Replicas
from thinwire.store.references import ReferenceStore


def forget_moments():
    def load_weights(entries, tensors, optimizer):
        weights.copy_values(entries, tensors)

    return mock.patch.object(weights, "load_entries", load_weights)


def age_references():
    fill = ReferenceStore.fill

    def fill_with_later_versions(store, saved, rows):  # Both ends of a link still agree.
        return fill(store, {**saved, "versions": saved["versions"] + 1}, rows)

    return mock.patch.object(ReferenceStore, "fill", fill_with_later_versions)


def forget_exchange():
    load = Replicas.load

    def load_and_reset(replicas, folder, manifest):
        load(replicas, folder, manifest)
        replicas.reset_exchange(manifest["step"])

    return mock.patch.object(Replicas, "load", load_and_reset)


def skip_a_batch():
    iter_steps = BatchSampler.iter_steps

    def iter_later_steps(sampler, done=0):
        return iter_steps(sampler, done + 1)

    return mock.patch.object(BatchSampler, "iter_steps", iter_later_steps)


def widen_loss_mask():
    get_batch = TextSamples.get_batch

    def train_on_first_token(samples, indices, epoch=0):
        batch = get_batch(samples, indices, epoch)
        target = batch.target.clone()
        target[:, 0] = batch.inputs[:, 1]
        return dataclasses.replace(batch, target=target)

    return mock.patch.object(TextSamples, "get_batch", train_on_first_token)


def delay_schedule():
    compute_lr = trainer.compute_lr

    def compute_earlier_lr(step, steps, config):
        return compute_lr(step - 1, steps, config)

    return mock.patch.object(trainer, "compute_lr", compute_earlier_lr)


def round_otherwise():
    """Add noise far above a CPU's rounding, so that the codecs round many values otherwise.

    This is no fault. It shows how far the losses can move once a single value has done that.
    """
    generator = torch.Generator().manual_seed(0)

    def add_noise(module, inputs, output):
        if isinstance(module, torch.nn.Linear) and not output.is_meta:
            return output * (1 + 1e-3 * torch.randn(output.shape, generator=generator))
        return None

    return torch.nn.modules.module.register_module_forward_hook(add_noise)


FAULTS = {
    fault.__name__: fault
    for fault in (
        forget_moments,
        age_references,
        forget_exchange,
        skip_a_batch,
        widen_loss_mask,
        delay_schedule,
        round_otherwise,
    )
}

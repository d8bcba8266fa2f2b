"""Computes in one process, with plain torch and whole tensors, what an exact exchange must give."""

import torch

from tests.distributed.drawn_replicas.model import (
    Model,
    clean_momentum,
    copy_weights,
    freeze,
    make_optimizer,
)


def train_reference(case):
    """Return the weights after each step, by rank and step."""
    models = [Model(case, case.frozen[0]) for _ in range(case.ranks)]
    optimizers = [make_optimizer(model) for model in models]
    copies = [dict(model.named_parameters()) for model in models]
    diloco = DiLoCo(copies, **case.rounds) if case.rounds else None
    weights = [[] for _ in models]
    for step in range(case.steps):
        for rank, model in enumerate(models):
            freeze(copies[rank], case.frozen[step])
            model.zero_grad()
            for batch in case.list_batches(step, rank):
                (model(batch)["loss"] / case.microbatches).backward()
        _average_gradients(case, copies)
        if diloco:
            diloco.add_unfrozen()
        if diloco or not case.is_skipped(step):
            for optimizer in optimizers:
                optimizer.step()
                clean_momentum(optimizer)
        if diloco:
            # The trainer also averages before it saves.
            saves = case.wrapper == "trainer" and step + 1 == case.resumed_step
            diloco.step(step + 1, now=saves or step + 1 == case.steps)
        for rank, parameters in enumerate(copies):
            weights[rank].append(copy_weights(parameters))
    return weights


def _average_gradients(case, copies):
    """A missing gradient counts as zero, unless it is missing on all ranks."""
    for name in copies[0]:
        gradients = [parameters[name].grad for parameters in copies]
        for rank, parameters in enumerate(copies):
            peers = case.list_peers(rank, name)
            present = [gradients[peer] for peer in peers if gradients[peer] is not None]
            if present:
                parameters[name].grad = sum(present) / len(peers)
            elif case.reduces_unused and parameters[name].requires_grad:
                parameters[name].grad = torch.zeros_like(parameters[name])


class DiLoCo:
    """Algorithm 1 of Douillard et al. 2023, with the fragments and overlap of ``LocalSteps``."""

    def __init__(self, copies, every, fragments, overlap, lr=0.7, momentum=0.9):
        self.copies = copies
        self.interval = every // fragments
        self.fragments = fragments
        self.overlap = overlap
        self.settings = {"lr": lr, "momentum": momentum, "nesterov": momentum > 0}
        self.anchors = {}  # in the order in which the parameters were first trained
        self.optimizers = {}
        self.starts = {}  # each rank's weights when an exchange began whose result is due
        self.is_finite = True

    def add_unfrozen(self):
        for name, parameter in self.copies[0].items():
            if parameter.requires_grad and name not in self.anchors:
                self.anchors[name] = parameter.detach().clone()
                self.optimizers[name] = torch.optim.SGD([self.anchors[name]], **self.settings)

    @torch.no_grad()
    def step(self, done, now):
        if self.starts and (now or done % self.interval == self.overlap):
            self._apply_result()
        if now:
            self._exchange(list(self.anchors))
            self._apply_result()
        elif done % self.interval == 0:
            self._exchange(self._list_fragment(done // self.interval % self.fragments))
            if not self.overlap:
                self._apply_result()

    def _list_fragment(self, number):
        """Cut the row of all values into equal parts. A parameter goes where its middle is."""
        total = sum(anchor.numel() for anchor in self.anchors.values())
        names = []
        offset = 0
        for name, anchor in self.anchors.items():
            middle = offset + anchor.numel() / 2
            if number <= self.fragments * middle / total < number + 1:
                names.append(name)
            offset += anchor.numel()
        return names

    def _exchange(self, names):
        self.starts = {name: torch.stack([copy[name] for copy in self.copies]) for name in names}
        self.is_finite = all(starts.isfinite().all() for starts in self.starts.values())
        if not self.is_finite:
            return
        for name, starts in self.starts.items():
            progress = self.anchors[name] - starts
            # The outer momentum must not move a parameter that was frozen for the whole round.
            if self.copies[0][name].requires_grad or progress.any():
                self.anchors[name].grad = progress.mean(0)
                self.optimizers[name].step()

    def _apply_result(self):
        """Continue from the anchors plus what was learned since, or discard all progress."""
        for rank, parameters in enumerate(self.copies):
            for name, anchor in self.anchors.items():
                if not self.is_finite:
                    parameters[name].copy_(anchor)
                elif name in self.starts:
                    parameters[name].sub_(self.starts[name][rank]).add_(anchor)
        self.starts = {}

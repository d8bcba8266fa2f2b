"""Runs the stages of a rank with one of torch's schedules, or with a hand-written loop.

Both use torch's own calls if ``schemes`` is None.
"""

import collections
import random
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch.distributed import pipelining
from torch.distributed.pipelining import schedules

import thinwire as tw
from tests.distributed.drawn.cases import Schedule
from tests.distributed.drawn.model import make_examples, make_tokens
from tests.distributed.own_pipelines import SINGLE, V_SHAPED


def find_rank(case, stage):
    if isinstance(case.driver, Schedule) and case.driver.name in V_SHAPED:
        return min(stage, case.stages - 1 - stage)
    return stage % case.ranks


class ScheduleDriver:
    def __init__(self, case, modules, schemes):
        self.case = case
        self.has_first = 0 in modules
        stages = [self.build_stage(index, module) for index, module in modules.items()]
        kind = getattr(schedules, f"Schedule{case.driver.name}")
        loss_fn = modules[max(modules)].compute_loss
        own = stages[0] if case.driver.name in SINGLE else stages
        self.schedule = kind(own, case.microbatches, loss_fn)
        self.links = schemes and tw.compress_pipeline(self.schedule, *schemes)

    def build_stage(self, index, module):
        case = self.case
        shapes = {}
        if case.driver.has_static_shapes:
            shapes["input_args"] = make_examples(case, 0) if index else make_tokens(case, 0)
            shapes["output_args"] = make_examples(case, 0)
            if index:
                outputs = dict(zip(case.tensors, shapes["output_args"], strict=True))
                outputs["activation"].requires_grad_()
                is_last = index == case.stages - 1
                shapes["output_args"] = outputs["activation"] if is_last else (*outputs.values(),)
            if index > 1:
                shapes["input_args"][case.tensors.index("activation")].requires_grad_()
        return pipelining.PipelineStage(module, index, case.stages, torch.device("cpu"), **shapes)

    def run(self, call):
        """Take a step or evaluate, and return the losses."""
        case = self.case
        tokens = torch.cat([make_tokens(case, number) for number in range(case.microbatches)])
        inputs = [tokens] if self.has_first else []
        losses = []
        with torch.set_grad_enabled(call == "step" or case.driver.evaluates_with_grad):
            getattr(self.schedule, call)(*inputs, target=tokens, losses=losses)
        return [loss.item() for loss in losses]


class Pass(NamedTuple):
    """A forward or backward pass. It also names the tensors that it receives."""

    stage: int
    microbatch: int
    is_forward: bool


def order_passes(case, call):
    """Return the passes of all stages, in an order in which one process could run them."""
    order = case.driver.order
    count = case.microbatches
    lag = 2 * count if order == "stage by stage" else 1
    delay = 0 if order == "1F1B" else 2 * count
    times = {}
    for stage in range(case.stages):
        for number in range(count):
            times[Pass(stage, number, True)] = 2 * number + stage * lag
            place = count - 1 - number if order == "backward reversed" else number
            if call == "step" and (stage > 0 or not case.is_frozen):
                start = delay + (2 * case.stages - 1 - stage) * lag
                times[Pass(stage, number, False)] = start + 2 * place
    return sorted(times, key=times.get)


def list_events(case, call, rank):
    """Return what a rank does in a call, as the names of methods and their passes and peers.

    The events of all ranks are put on one clock, on which each wait comes after both ends have
    started its message. So the loop finishes with torch's calls, however odd its order is.
    """
    loop = case.driver
    draw = random.Random(case.seed)
    times = {one: time for time, one in enumerate(order_passes(case, call))}
    end = len(times)
    events = []
    next_receive = collections.defaultdict(lambda: end)
    for source, time in reversed(times.items()):
        sender = find_rank(case, source.stage)
        events.append((time, sender, "compute", source, None))
        target = source._replace(stage=source.stage + (1 if source.is_forward else -1))
        if target not in times:
            continue
        receiver = find_rank(case, target.stage)
        sent = time + 0.1
        needed = times[target] - 0.1
        # Two ranks start their receives in the order of their sends.
        latest = min(needed - 0.1, next_receive[sender, receiver])
        next_receive[sender, receiver] = latest
        started = {"at the start": -1, "with the send": sent, "when needed": latest}[loop.receives]
        if loop.style in ("send and recv", "isend and recv"):
            started = sent if loop.style == "send and recv" else latest
        both = max(sent, started) + 0.01
        events += [
            (draw.uniform(both, draw.choice([both, end + 1])), sender, "wait", target, receiver),
            (draw.uniform(both, needed), receiver, "wait", target, sender),
            (started, receiver, "receive", target, sender),
            (sent, sender, "send", target, receiver),
        ]
    events.reverse()  # Events of equal times keep the order of the passes.
    events.sort(key=lambda event: event[0])
    return [event[2:] for event in events if event[1] == rank]


class LoopDriver:
    def __init__(self, case, modules, schemes):
        self.case = case
        self.loop = case.driver
        self.modules = modules
        self.links = schemes and tw.Links(None, *schemes)
        self.calls = self.links or dist
        self.draw = random.Random(case.seed)
        # Only the lengths differ between the micro-batches, and they repeat.
        self.examples = [make_examples(case, n) for n in range(min(case.microbatches, 5))]
        self.batch = []
        # These are by pass.
        self.outgoing = {}
        self.incoming = {}
        self.graphs = {}
        self.works = collections.defaultdict(list)

    def run(self, call):
        """Take a step or evaluate, and return the losses."""
        self.losses = []
        with torch.set_grad_enabled(call == "step"):
            for method, one, peer in list_events(self.case, call, dist.get_rank()):
                if method in ("wait", "compute"):
                    self.start_batch()
                getattr(self, method)(one, peer)
        return self.losses

    def has_gradient(self, name, stage):
        """Return whether an input of a stage needs a gradient."""
        if name == "activation":
            return stage > 1 or not self.case.is_frozen
        return name == "bias" and not self.case.is_frozen

    def compute(self, one, _):
        if one.is_forward:
            self.run_forward(one)
        else:
            self.run_backward(one)

    def run_forward(self, one):
        if one.stage == 0:
            inputs = {"tokens": make_tokens(self.case, one.microbatch)}
        else:
            inputs = self.incoming.pop(one)
        if self.links and (one.stage == 0 or self.loop.sees_on_all_stages):
            self.links.see(inputs["activation" if one.stage else "tokens"])
        for name, x in inputs.items():
            x.requires_grad_(torch.is_grad_enabled() and self.has_gradient(name, one.stage))
        module = self.modules[one.stage]
        outputs = module(*inputs.values())
        if one.stage == self.case.stages - 1:
            outputs = module.compute_loss(outputs)
            self.losses.append(outputs.item())
        else:
            outputs = outputs if isinstance(outputs, tuple) else [outputs]
            outputs = dict(zip(self.case.tensors, outputs, strict=True))
            self.outgoing[one._replace(stage=one.stage + 1)] = outputs
        self.graphs[one] = inputs, outputs

    def run_backward(self, one):
        inputs, outputs = self.graphs.pop(one._replace(is_forward=True))
        if one.stage == self.case.stages - 1:
            outputs.backward()
        else:
            gradients = self.incoming.pop(one)
            shaped = [x.view_as(outputs[name]) for name, x in gradients.items()]
            torch.autograd.backward([outputs[name] for name in gradients], shaped)
        gradients = {name: x.grad for name, x in inputs.items() if x.requires_grad}
        self.outgoing[one._replace(stage=one.stage - 1)] = gradients

    def prepare(self, one, name, x):
        """Return a tensor as the loop sends it."""
        methods = self.loop.activation if one.is_forward else self.loop.gradient
        for method in methods.split() if name == "activation" else []:
            x = getattr(x, method)()
        return x

    def send(self, one, peer):
        for name, x in self.outgoing.pop(one).items():
            options = {}
            if self.links and self.loop.names_kinds:
                kind = "activation" if one.is_forward else "gradient"
                options["kind"] = kind if name == "activation" else "exact"
            self.start("send", self.prepare(one, name, x), one, peer, **options)

    def receive(self, one, peer):
        examples = self.examples[one.microbatch % len(self.examples)]
        self.incoming[one] = {}
        for name, x in zip(self.case.tensors, examples, strict=True):
            if one.is_forward or self.has_gradient(name, one.stage + 1):
                buffer = torch.empty_like(self.prepare(one, name, x))
                self.incoming[one][name] = buffer
                self.start("recv", buffer, one, peer)

    def start(self, verb, x, one, peer, **options):
        if self.loop.passes_keywords:
            options |= {"group": dist.group.WORLD, "tag": 0}
        if self.loop.style == "batches":
            self.batch.append((one, dist.P2POp(getattr(dist, f"i{verb}"), x, peer, **options)))
        elif verb in self.loop.style.split():
            getattr(self.calls, verb)(x, peer, **options)
        else:
            self.works[one].append(getattr(self.calls, f"i{verb}")(x, peer, **options))

    def start_batch(self):
        if self.batch:
            passes, operations = zip(*self.batch, strict=True)
            works = self.calls.batch_isend_irecv(list(operations))
            for one, work in zip(passes, works, strict=True):
                self.works[one].append(work)
        self.batch = []

    def wait(self, one, _):
        works = self.works.pop(one, [])
        self.draw.shuffle(works)
        for work in works:
            work.wait()

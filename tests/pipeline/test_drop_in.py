"""``simulate_links`` and the coding beneath ``compress_pipeline``, in one process."""

import copy
import io
import logging
import random
import re

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

import thinwire as tw
from thinwire import frame
from thinwire.frame import Direction
from thinwire.pipeline import cache_warning
from thinwire.pipeline.drop_in.budget import choose_specs
from thinwire.pipeline.drop_in.coder import LinkCoder
from thinwire.pipeline.drop_in.labels import UNCOMPRESSED, Label, Stream
from thinwire.pipeline.drop_in.plans import Choice
from thinwire.pipeline.drop_in.samples import Identifier
from thinwire.pipeline.single_process import process_group

FORWARD, _ = choose_specs(links=3)
ACTIVATIONS = Stream(Direction.FORWARD)
SCHEMES = [
    FORWARD,
    "delta(int4)",
    "delta(int2,by=token+drift)",
    "predicted(int4,by=token+previous)",
    "ef21(topk:0.5)",
    "ef(int4)",
    "int4:round=stochastic",
]


class Apply(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.forward = function


def build(arrange=lambda x: x, *specs, **options):
    """Return an embedding that hands over its output in some layout, and the link after it."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(100, 64), Apply(arrange))
    return model, tw.simulate_links(model, ["1"], *specs, **options)


def make_coder(spec, ram):
    return LinkCoder(Choice(spec).make_plans(1, 1), ram, 0)


def decode(coder, data, into):
    coder.deliver(coder.decode(*frame.parse(data), 0, into), 0, into)


def identify_samples(inputs, scheme):
    return Identifier(scheme).identify(inputs)


def draw_tokens(seed, rows=4, positions=8):
    return torch.randint(100, (rows, positions), generator=torch.manual_seed(seed))


def test_the_values_are_those_of_the_papers_recurrence():
    model, _ = build(lambda x: x, "delta(int2,first=int8,ref=fp32)", "int4")
    tokens = draw_tokens(0)

    def quantize(x, spec):
        return tw.unpack(tw.pack(x.detach().flatten(1), spec)).view(x.shape)

    m = quantize(model[0](tokens), "int8")
    assert torch.equal(model(tokens), m)
    for seed in range(3):
        order = torch.randperm(4, generator=torch.manual_seed(seed))
        model[0].weight.data += 0.1 * torch.randn(100, 64)
        m = m + quantize(model[0](tokens) - m, "int2")
        assert torch.equal(model(tokens[order]), m[order])

    gradient = torch.randn(4, 8, 64)
    expected = torch.autograd.grad(model[0](tokens), model[0].weight, quantize(gradient, "int4"))
    assert torch.equal(
        torch.autograd.grad(model(tokens), model[0].weight, gradient)[0], expected[0]
    )


def count_bits(model, links, tokens, width=128):
    """Take a step, and return the bits of a value on the first link, forward and backward."""
    before = links.report()
    model[0].weight.data += 0.1 * torch.randn(100, width)
    model(tokens).square().sum().backward()
    after = links.report()
    sent = [after[key] - before[key] for key in ("forward_bytes", "backward_bytes")]
    return [8 * nbytes / (tokens.numel() * width * (len(model) - 1)) for nbytes in sent]


def build_chain(cuts, **options):
    model = nn.Sequential(nn.Embedding(100, 128), *[nn.Identity() for _ in range(cuts)])
    return model, tw.simulate_links(model, model[1:], **options)


@pytest.mark.parametrize("bits", [2.5, 4])
def test_the_bits_fall_with_the_visits_as_the_manual_says(bits):
    model, links = build_chain(1, bits=bits)
    for saved in (0, 0.5, 1, 1):
        sent = count_bits(model, links, draw_tokens(0, rows=8, positions=64))
        assert sent == pytest.approx([bits - saved, bits], abs=0.12)


def test_the_default_takes_at_most_seven_and_a_half_bits_with_three_links_and_grows():
    tokens = draw_tokens(0, rows=8, positions=64)
    one, three, seven = (sum(count_bits(*build_chain(cuts), tokens)) for cuts in (1, 3, 7))
    assert 7 < three <= 7.5
    assert [three - one, seven - three] == pytest.approx([1, 1], abs=0.05)


@pytest.mark.parametrize("scale", [0.1, 0.01])
def test_a_small_token_keeps_its_direction_for_the_next_normalization(scale):
    x = torch.randn(8, 65, 64, generator=torch.manual_seed(0))
    x[:, 0] *= scale  # as a ViT's class token is
    model = nn.Sequential(nn.Identity())
    tw.simulate_links(model, ["0"])
    assert torch.cosine_similarity(model(x)[:, 0], x[:, 0], dim=1).min() > 0.8


def test_a_small_message_gets_more_bits_and_the_same_cache():
    model, links = build_chain(1)
    tokens = draw_tokens(0, rows=8)
    assert count_bits(model, links, tokens)[1] < 3.5
    assert count_bits(model, links, tokens[:4])[1] > 5.5
    assert links.report()["revisits"] == 4


@pytest.mark.parametrize(
    "arrange",
    [lambda x: x.transpose(0, 1), lambda x: x.flatten(0, 1), lambda x: x.view(4, 2, 4, 64)],
    ids=["positions first", "tokens", "image"],
)
def test_each_sample_meets_its_reference_in_any_layout(arrange):
    plain, _ = build(lambda x: x, "delta(int4)")
    arranged, links = build(arrange, "delta(int4)")
    tokens = draw_tokens(0)
    for order in ([0, 1, 2, 3], [2, 0, 3, 1]):
        assert torch.equal(arranged(tokens[order]), arrange(plain(tokens[order])))
    assert (links.report()["rows"], links.report()["revisits"]) == (8, 4)


@pytest.mark.parametrize("spec", [None, "delta(int4,by=token)"])
@pytest.mark.parametrize(
    ("arrange", "fold"),
    [
        (lambda x: x, torch.flatten),
        (lambda x: x.flatten(0, 1)[:29], torch.clone),
        (lambda x: x.flatten(0, 1)[None], torch.clone),
        (torch.flatten, torch.clone),
    ],
    ids=["folded input", "unpadded", "one packed row", "vector"],
)
def test_a_tensor_without_rows_is_one_sample(arrange, fold, spec):
    model, links = build(arrange, spec)
    tokens = fold(draw_tokens(0))
    for _ in range(2):
        assert torch.allclose(model(tokens), arrange(model[0](tokens)), atol=0.3)
    report = links.report()
    assert (report["rows"], report["revisits"]) == (2, 1)
    assert report["sent_bytes"] < report["uncompressed_bytes"] / 4


@pytest.mark.parametrize("needs_grad", [False, True])
@pytest.mark.parametrize("blocked", [-1e4, -1e9, None])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_bias_with_one_padded_position_arrives_unchanged(dtype, blocked, needs_grad):
    bias = (3 * torch.randn(4, 2, 64, 64)).to(dtype)
    bias[2, :, :, 63] += blocked or torch.finfo(dtype).min
    model, _ = build(lambda x: (bias.requires_grad_(needs_grad), x))
    model.requires_grad_(needs_grad)
    received, hidden = model(draw_tokens(0))
    assert torch.equal(received, bias)
    assert not torch.equal(hidden, model[0](draw_tokens(0)))


def test_massive_activations_are_no_mask():
    outliers = torch.zeros(8, 64)
    outliers[0, 5] = -25_000
    model, links = build(lambda x: x + outliers)
    model(draw_tokens(0))
    assert links.report()["rows"] == 4


def test_an_activation_that_looks_like_a_mask_gets_one_warning(caplog):
    model, _ = build(torch.sign)
    for _ in range(2):
        assert torch.equal(model(draw_tokens(0)), model[0](draw_tokens(0)).sign())
    (warning,) = caplog.messages
    assert warning.startswith("a tensor of shape [4, 8, 64] is sent uncompressed")


def test_all_inputs_but_masks_identify_a_sample():
    def identify(*inputs):
        return identify_samples(inputs, tw.scheme(FORWARD)).ids.tolist()

    tokens = draw_tokens(0, rows=8)
    mask = torch.ones(8, 8).triu()
    assert identify(tokens.flip(0), mask) == identify(tokens, mask)[::-1]
    assert not set(identify(tokens, tokens + 1)) & set(identify(tokens, tokens + 2))


@pytest.mark.parametrize("needs_grad", [False, True])
@pytest.mark.parametrize("blocked", [-1e4, torch.finfo().min, -torch.inf])
def test_masks_tables_and_losses_arrive_unchanged(blocked, needs_grad):
    mask = torch.full((4, 1, 64, 64), blocked).triu(1).requires_grad_(needs_grad)
    table = torch.randn(80, 64)
    model, links = build(lambda x: {"mask": mask, "rest": (x, x.mean(), None), "table": table})
    tokens = draw_tokens(0)
    for is_training in (False, True, False):
        with torch.set_grad_enabled(is_training):
            output = model(tokens)
        hidden, loss, nothing = output["rest"]
        assert torch.equal(output["mask"], mask)
        assert torch.equal(output["table"], table)
        assert (loss, nothing) == (model[0](tokens).mean(), None)
        assert 0 < (hidden - model[0](tokens)).abs().max() < 0.3
    assert links.report()["rows"] == 4


def list_digests(coder):
    return [
        state.digest() for _, link in coder.edges.iter_links() for state in link.states.values()
    ]


@pytest.mark.parametrize("spec", SCHEMES)
def test_both_ends_stay_equal_whatever_comes(spec):
    """The cache has room for few samples, and messages with infinities are no visits."""
    draw = random.Random(spec)
    sender, receiver = (make_coder(spec, 6000) for _ in range(2))
    embedding = torch.randn(100, 64)
    for number in range(60):
        tokens = torch.cat([draw_tokens(draw.randrange(4) + number // 8, 1) for _ in range(3)])
        x = (embedding[tokens] + 0.1 * torch.randn(3, 8, 64)).bfloat16()
        is_finite = draw.random() < 0.8
        if not is_finite:
            x[1, 2, 3] = draw.choice([torch.inf, torch.nan])
        samples = identify_samples(tokens, tw.scheme(spec))
        y = torch.empty_like(x)
        decode(receiver, sender.encode(x, 0, Label(ACTIVATIONS, samples, draw.random() < 0.8)), y)
        if is_finite:
            assert (y - x).norm() < 0.6 * x.norm()
        else:
            assert torch.equal(y.view(torch.int16), x.view(torch.int16))
        assert list_digests(sender) == list_digests(receiver)
        assert sender.report()["cache_bytes"] <= 6000


@pytest.mark.parametrize(
    "x",
    [
        torch.tensor(1.5),
        torch.empty(0, 4),
        torch.rand(9, 9) < 0.5,
        torch.arange(300).view(3, 100).T,
        torch.randn(100, dtype=torch.complex64),
        torch.randn(100).to(torch.float8_e4m3fn),
    ],
    ids=lambda x: f"{x.dtype}{list(x.shape)}",
)
@pytest.mark.parametrize("stream", [ACTIVATIONS, UNCOMPRESSED])
def test_any_other_tensor_arrives_unchanged(x, stream):
    coder = make_coder(FORWARD, 0)
    y = torch.empty(x.shape, dtype=x.dtype)
    decode(coder, coder.encode(x, 0, Label(stream, None, True)), y)
    assert y.tolist() == x.tolist()


@pytest.mark.parametrize("spec", [FORWARD, "delta(int2,by=token+drift)"])
def test_a_forged_frame_is_refused_or_decoded(spec):
    draw = random.Random(0)
    samples = identify_samples(draw_tokens(0), tw.scheme(spec))
    sender = make_coder(spec, 10**6)
    intact = sender.encode(torch.randn(4, 8, 64), 0, Label(ACTIVATIONS, samples, True))
    refused = 0
    for _ in range(300):
        data = bytearray(intact[: -frame.CHECKSUM_BYTES])
        data[draw.randrange(200)] = draw.choice([0, 1, 2, 3, 255, draw.randrange(256)])
        try:
            receiver = make_coder(spec, 10**6)
            decode(receiver, data + frame.checksum(data), torch.empty(4, 8, 64))
        except ValueError:
            refused += 1
    assert refused > 100


@pytest.mark.long_except(FORWARD)
@pytest.mark.parametrize("spec", SCHEMES)
def test_a_saved_state_resumes_to_the_bit(spec):
    def take_step(model, seed):
        model[0].weight.data += 0.1 * torch.randn(100, 64, generator=torch.manual_seed(seed))
        y = model(draw_tokens(seed % 3))
        return y.tolist(), torch.autograd.grad(y.square().sum(), model[0].weight)[0].tolist()

    model, links = build(lambda x: x, spec)
    for seed in range(4):
        take_step(model, seed)
    weights = copy.deepcopy(model.state_dict())
    state = links.state_dict()
    expected = [take_step(model, seed) for seed in range(4, 9)]  # These must not change the copy.

    torch.save(state, file := io.BytesIO())
    model, links = build(lambda x: x, spec)
    model.load_state_dict(weights)
    links.load_state_dict(torch.load(io.BytesIO(file.getvalue()), weights_only=True))
    assert [take_step(model, seed) for seed in range(4, 9)] == expected


def test_another_state_is_refused_or_dropped_with_a_warning(caplog):
    model, links = build()
    model(draw_tokens(0))
    for wrong in ({}, {"rank0": 1}, {"rank1": links.state_dict()["rank0"]}, None):
        with pytest.raises(ValueError, match="not a state of the links of rank0"):
            links.load_state_dict(wrong)
    assert links.report()["cache_bytes"] > 0
    other_model, other_links = build(lambda x: x, "delta(int2)")
    other_model(draw_tokens(0))
    links.load_state_dict(other_links.state_dict())
    assert "empty caches, since their state was saved with forward='delta(int2)'" in caplog.text
    assert links.report()["cache_bytes"] == 0


@pytest.mark.parametrize(
    ("direction", "spec"),
    [
        ("forward", "predicted(int4)"),
        ("forward", "predicted(int4,by=activation)"),
        ("forward", "ef(topk:0.1,key=slot)"),
        ("forward", "topk:0.1,mask=shared"),
        ("backward", "topk:0.1,mask=shared"),
        ("backward", "delta(int4)"),
        ("backward", "predicted(int4,by=mean)"),
    ],
)
def test_a_scheme_that_needs_the_whole_step_is_refused_by_name(direction, spec):
    with pytest.raises(tw.SpecError, match=re.escape(f"{direction} {tw.scheme(spec)}")):
        build(**{direction: spec})


def test_predictions_from_tokens_refuse_images():
    model = nn.Sequential(nn.Conv2d(3, 8, 1))
    tw.simulate_links(model, [model[0]], "predicted(int4,by=token)")
    with pytest.raises(ValueError, match=r"predicted\(int4,by=token\) predicts from tokens"):
        model(torch.randn(2, 3, 8, 8))


@pytest.mark.parametrize(
    ("cuts", "words"),
    [
        ("0", "must be a list"),
        (["2"], "'2' is not among"),
        ([nn.ReLU()], "ReLU"),
        (["0", "0"], "twice"),
    ],
)
def test_a_wrong_cut_is_refused(cuts, words):
    with pytest.raises(ValueError, match=words):
        tw.simulate_links(nn.Sequential(nn.ReLU()), cuts)


def test_a_copy_has_no_links_and_neither_has_a_model_after_close():
    model, links = build()
    model(draw_tokens(0))
    copied = copy.deepcopy(model)
    with pytest.raises(ValueError, match="the cut '1' has a link already"):
        tw.simulate_links(model, ["1"])
    links.close()
    for plain in (model, copied):
        assert torch.equal(plain(draw_tokens(0)), model[0](draw_tokens(0)))
        tw.simulate_links(plain, ["1"])


def test_a_cut_that_does_not_run_gets_one_warning(caplog):
    model = nn.Linear(8, 8)
    model.layers = nn.ModuleList()
    tw.simulate_links(model, ["layers"])
    for _ in range(2):
        model(torch.ones(2, 8))
    (warning,) = caplog.messages
    assert "has not run the cuts ['layers']" in warning


def test_a_repeated_row_is_no_revisit():
    model, links = build()
    for _ in range(2):
        model(torch.ones(4, 8, dtype=torch.int64))
    assert (links.report()["rows"], links.report()["revisits"]) == (8, 1)


def test_the_callers_autocast_and_default_device_change_no_bit():
    def visit(model):
        return [model(draw_tokens(0)).tolist() for _ in range(3)]

    spec = "delta(int4:hadamard,by=token+drift)"
    expected = visit(build(lambda x: x, spec)[0])
    model, _ = build(lambda x: x, spec)
    tokens = draw_tokens(0)
    with torch.autocast("cpu"), torch.device("meta"):
        assert [model(tokens).tolist() for _ in range(3)] == expected


def compute_gradient(run):
    torch.manual_seed(0)
    block = nn.Sequential(nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 64))
    model = nn.Sequential(nn.Embedding(100, 64), Apply(lambda x: run(block, x)))
    model[1].block = block
    tw.simulate_links(model, [block])
    model(draw_tokens(0)).square().sum().backward()
    return model[0].weight.grad


def test_activation_checkpointing_changes_nothing_or_is_refused():
    kept = compute_gradient(lambda block, x: block(x))
    recomputed = compute_gradient(lambda block, x: checkpoint(block, x, use_reentrant=False))
    assert torch.equal(recomputed, kept)
    with pytest.raises(RuntimeError, match=r"runs the cut '1\.block' again"):
        compute_gradient(lambda block, x: checkpoint(block, x, use_reentrant=True))


def test_a_module_that_runs_twice_has_two_links():
    model = nn.Sequential(nn.Embedding(100, 64), *[nn.Linear(64, 64)] * 2)
    links = tw.simulate_links(model, [model[1]])
    model(draw_tokens(0))
    assert (links.report()["rows"], links.report()["revisits"]) == (8, 0)


@pytest.mark.long
def test_a_model_of_transformers_trains_and_generates():
    transformers = pytest.importorskip("transformers")
    config = transformers.GPT2Config(vocab_size=100, n_embd=64, n_layer=2, n_head=2)
    model = transformers.GPT2LMHeadModel(config)
    model.gradient_checkpointing_enable({"use_reentrant": False})
    links = tw.simulate_links(model, ["transformer.h.0"])
    for _ in range(2):
        model(input_ids=draw_tokens(0), labels=draw_tokens(0)).loss.backward()
    model.eval().generate(draw_tokens(1), max_new_tokens=3, pad_token_id=0)
    report = links.report()
    assert (report["rows"], report["revisits"]) == (8, 4)
    assert report["backward_bytes"] > 0


def take_simulated_steps(seeds):
    model, _ = build()
    for seed in seeds:
        model(draw_tokens(seed))


def take_pipeline_steps(seeds):
    model = nn.Sequential(nn.Embedding(100, 64), nn.Linear(64, 64), nn.Linear(64, 100))
    with process_group():
        stages = [stage.on_pipeline(draw_tokens(0)) for stage in tw.split(model, 3)]
        schedule = tw.build_schedule("LoopedBFS", stages, 1, tw.TokenLoss())
        pipeline = tw.Pipeline(schedule, stages, transport=tw.MemoryTransport())
        for seed in seeds:
            tokens = draw_tokens(seed)
            pipeline.step(tokens, target=tokens, sample_ids=4 * seed + torch.arange(4))


@pytest.mark.parametrize("take_steps", [take_simulated_steps, take_pipeline_steps])
@pytest.mark.parametrize(("seeds", "warnings"), [(range(9), 1), (range(3), 0), ([0, *range(9)], 0)])
def test_a_large_cache_without_revisits_gets_one_warning(
    take_steps, seeds, warnings, caplog, monkeypatch
):
    monkeypatch.setattr(cache_warning, "LARGE_BYTES", 25_000)  # A step caches 5,216 bytes.
    with caplog.at_level(logging.WARNING):
        take_steps(seeds)
    assert len(caplog.messages) == warnings
    assert all("of which 0 have returned" in text for text in caplog.messages)


class FrozenStage(nn.Module):
    """Returns targets, a table from a parameter, and a tensor that only has the hidden's form."""

    def __init__(self):
        super().__init__()
        self.embed = nn.Embedding(100, 64)
        self.frequencies = nn.Parameter(torch.rand(16), requires_grad=False)

    def forward(self, tokens):
        hidden = self.embed(tokens)
        places = tokens[..., None].type_as(hidden)
        targets = torch.ones_like(hidden) * (places + torch.arange(64)).sin()
        return targets, (places * self.frequencies).cos(), hidden


@pytest.mark.parametrize("is_frozen", [False, True])
def test_a_trial_finds_the_activation_where_autograd_cannot(is_frozen):
    model = nn.Sequential(FrozenStage())
    model[0].embed.requires_grad_(not is_frozen)
    expected = model(draw_tokens(0))
    tw.simulate_links(model, ["0"])
    for is_training in (False, True, False):
        with torch.set_grad_enabled(is_training):
            outputs = model(draw_tokens(0))
        assert list(map(torch.equal, outputs, expected)) == [True, True, False]


@pytest.mark.parametrize("channel", [0, 5, 63])
@pytest.mark.parametrize("spec", ["int8", "delta(int4)"])
@pytest.mark.parametrize(
    "arrange", [lambda x: x, lambda x: x.transpose(0, 1), lambda x: x.flatten(0, 1), torch.flatten]
)
def test_an_attention_sink_is_no_mask_in_any_layout(arrange, spec, channel):
    outliers = torch.zeros(16, 64)
    outliers[0, channel] = -12_000
    model, links = build(lambda x: (torch.rand(4, 16), arrange(x + outliers)), spec)
    model(draw_tokens(0, positions=16))
    assert links.report()["forward_bytes"] > 0


@pytest.mark.parametrize(
    ("shape", "masked"),
    [
        ((4, 64), (2, -1)),
        ((4, 1, 64), (2, ..., 0)),
        ((4, 8, 64), (2, ..., -1)),
        ((4, 64, 64), (2, ..., 9)),
        ((4, 64, 64), (0, range(64), range(64))),
    ],
)
def test_a_bias_of_any_shape_with_few_masked_keys_arrives_unchanged(shape, masked):
    bias = torch.randn(shape)
    bias[masked] -= 1e4
    model, _ = build(lambda x: (x, bias.requires_grad_()))
    assert torch.equal(model(draw_tokens(0))[1], bias)


def test_a_flattened_activation_may_change_its_length():
    model, links = build(torch.flatten)
    for positions in (8, 12, 8, 5):
        tokens = draw_tokens(0, positions=positions)
        assert torch.allclose(model(tokens), model[0](tokens).flatten(), atol=0.3)
    assert links.report()["exact_bytes"] == 0


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"bits": 0.5}, "bits=0.5 is not a number from 1 to 6"),
        ({"bits": "3"}, "bits='3' is not a number"),
        ({"forward": "int4", "backward": "int4", "bits": 3}, "bits= is for the default schemes"),
        ({"forward": tw.Plan(), "bits": 3}, "a tw.Plan names all schemes"),
        ({"forward": tw.Plan(edges={1: ("raw", "raw")})}, "names edge 1; there are 1, from 0"),
        ({"forward": tw.Plan(tied="int8")}, "leave tied= out"),
    ],
)
def test_arguments_that_would_have_no_effect_are_refused(options, words):
    with pytest.raises(ValueError, match=words):
        build(**options)


def test_the_report_has_each_links_error_and_seconds():
    model, links = build_chain(2, forward=tw.Plan("int2", "int8", edges={1: ("int4", "int4")}))
    tensors = []
    for module in model:
        module.register_forward_hook(lambda *args: tensors.append(args[-1]))
    model(draw_tokens(0)).backward(torch.randn(4, 8, 128))
    report = links.report()
    for edge in (0, 1):
        sent, received = tensors[edge : edge + 2]
        error = ((received - sent).norm() / sent.norm()).item()
        assert report[f"forward_{edge}_error"] == pytest.approx(error, rel=1e-4)
    assert 0 < 8 * report["backward_0_error"] < report["backward_1_error"]
    seconds = [x for key, x in report.items() if key.endswith("_coding_seconds")]
    assert len(seconds) == 4
    assert report["coding_seconds"] == pytest.approx(sum(seconds))

"""A codec of one file: what it sends, what is refused, and how the examples train, die and resume."""

import math
import runpy
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

import tessera
import tessera.testing
from orchestrator.artifacts.export.export import export_model
from orchestrator.artifacts.export.generation import load_model
from orchestrator.artifacts.export.saved_model import open_saved_model
from orchestrator.config.loading import as_yaml, config_hash, from_yaml
from orchestrator.planning.planner import make_plan
from orchestrator.planning.text.plan_json import plan_json
from orchestrator.planning.traffic_settings import loss_costs
from orchestrator.run.preparation.start_notes import method_notes
from sharding.codecs.boundary import build_boundary
from sharding.codecs.formats import Direction, boundary_bytes_per_token, message_format
from sharding.codecs.gradient_layout import gradient_layout
from sharding.model.sampling import GREEDY
from sharding.model.stage import build_stage, whole_model
from sharding.plan.partition import partition, trained_parameters
from tessera import registry
from tessera.own_parts import with_parts
from tests.orchestrator.config.resolved import load_resolved

EXAMPLES = Path(__file__).parents[2] / "examples"
WIDTH = 48
TINY = {
    "model": {"hidden_size": WIDTH, "num_layers": 3, "num_heads": 2, "num_kv_heads": 1, "intermediate_size": 64},
    "layout": {"stages": 3, "replicas": 2},
    "train": {"steps": 6, "seq_len": 32, "num_microbatches": 2, "microbatch_size": 2},
    "data": {"tokenizer": "bytes"},
}


def example(file, name):
    return runpy.run_path(str(EXAMPLES / file))[name]


@pytest.fixture
def examples(register):
    register("codec", "topk", example("topk_codec.py", "TopK"))
    register("codec", "projection", example("learned_projection.py", "LearnedProjection"))


def configured(*settings):
    return with_parts(load_resolved(None, settings, layers=[TINY]))


def codec_of(encode, decode=lambda self, x, *rest: x.float(), **members):
    return type("Codec", (), {"__init__": lambda self, model: None, "encode": encode, "decode": decode, **members})


def with_ends(make):
    def codec(model):
        part = nn.Module()
        part.sender, part.receiver = make()
        return part

    return codec


# Messages


class Mixed:
    """Tensors of types that the wire lacks, for each token and for each sequence, and another codec for gradients."""

    def __init__(self, model):
        pass

    def encode(self, x):
        return x > 0, x.abs().mean((1, 2)).double(), x.abs().mean(-1).bfloat16(), x[:, 0, :3].to(torch.int16)

    def decode(self, signs, scale, sizes, unused):
        return (2 * signs - 1) * (sizes.float()[..., None] + scale.float()[:, None, None])

    def encode_gradient(self, g):
        return g.half()

    def decode_gradient(self, g):
        return g


class WholeSequence:
    """Its tensors grow with the tokens, but have no dimension of tokens."""

    def __init__(self, model):
        pass

    def encode(self, x):
        return x.flatten(1)[:, ::2]

    def decode(self, halves):
        return halves.repeat_interleave(2, 1).view(len(halves), -1, WIDTH)


@pytest.mark.parametrize("kind", [Mixed, WholeSequence])
@pytest.mark.parametrize("tokens", [8, 16, 32])
def test_a_message_has_the_stated_arrays_and_decodes_as_the_codec_does(register, kind, tokens):
    register("codec", "mine", kind)
    config = configured("codec.name=mine")
    x = torch.randn(2, tokens, WIDTH)
    codec = build_boundary(config.codec, config.model).forward

    arrays = codec.encode(x)

    stated = message_format(config.codec, config.model, Direction.FORWARD).arrays(tuple(x.shape))
    assert [(str(array.dtype), array.shape) for array in arrays] == [(spec.dtype, spec.shape) for spec in stated]
    encoded = kind(None).encode(x)
    assert torch.equal(codec.decode(arrays), kind(None).decode(*encoded if kind is Mixed else [encoded]))


@pytest.mark.parametrize(
    ("kind", "forward", "backward"),
    [(Mixed, WIDTH + 2 + (8 + 6) / 32, 2 * WIDTH), (WholeSequence, 2 * WIDTH + 1, 2 * WIDTH + 1)],
)
def test_the_bytes_are_those_of_its_tensors(register, kind, forward, backward):
    register("codec", "mine", kind)
    config = configured("codec.name=mine")
    assert [boundary_bytes_per_token(config.codec, config.model, way, 32) for way in Direction] == [forward, backward]


def test_options_and_single_boundaries(examples):
    config = configured("codec.overrides=[{who: boundary-1, name: topk}]", "codec.options={share: 0.125}")
    sizes = [boundary_bytes_per_token(config.codec.at(number), config.model, Direction.FORWARD) for number in (0, 1)]
    assert sizes == [4 * WIDTH, 6 * 3]
    assert [part.name for part in config.custom_parts] == ["topk"]


@pytest.mark.parametrize("name", ["topk", "projection"])
def test_a_description_survives_yaml_and_a_second_start(examples, name):
    config = configured(f"codec.name={name}")
    assert from_yaml(as_yaml(config)) == config == with_parts(config)
    assert config_hash(config) != config_hash(configured(f"codec.name={name}", "codec.options={share: 0.5}"))


def test_values_that_a_codec_fails_on_decode_to_nan(register):
    register(
        "codec", "mine", codec_of(lambda self, x: (x > 0).to(torch.uint8), lambda self, i: torch.ones(2)[i.long()])
    )
    config = configured("codec.name=mine")
    codec = build_boundary(config.codec, config.model).forward
    assert codec.decode((np.full((2, 8, WIDTH), 7, np.uint8),)).isnan().all()
    with pytest.raises(ValueError, match="clamp its indices"):
        configured("codec.name=mine", "layout.reserved_stages=[-1]")


def test_a_shape_that_changes_later_is_named(register):
    register("codec", "mine", codec_of(lambda self, x: x[..., :1] if x.min() == 5 else x))
    config = configured("codec.name=mine")
    with pytest.raises(ValueError, match=r"has returned float32\[2, 8, 1\], but float32\[2, 8, 48\] at the start"):
        build_boundary(config.codec, config.model).forward.encode(torch.full((2, 8, WIDTH), 5.0))


# Refusals


def with_feedback(self, x):
    sent = (x + getattr(self, "error", 0)).round()
    self.error = x + getattr(self, "error", 0) - sent
    return sent


def rounded(self, x):
    return x.round()


def coarser_later(self, x):
    self.calls += 1
    return x if self.calls < 5000 else x.bfloat16().float()


def counting(self, x):
    self.calls += 1
    return x.clone()


def scaled(code):
    def encode(self, x):
        scale = x.abs().amax(-1, keepdim=True).clamp(min=1e-30)
        return code(x / scale), scale

    return codec_of(encode, lambda self, codes, scale: codes.float() * scale)


LARGE_STEPS = ["train.num_microbatches=4096", "train.microbatch_size=32"]


@pytest.mark.parametrize(
    "part",
    [
        scaled(lambda x: x.to(torch.float8_e4m3fn)),
        scaled(lambda x: x.round().to(torch.int8)),
        scaled(lambda x: (x.abs() == 1) * x),
        codec_of(lambda self, x: x.bfloat16()),
        codec_of(counting, calls=0),
    ],
)
def test_a_lossy_codec_with_a_scale_passes_at_any_size_of_a_step(register, part):
    register("codec", "mine", part)
    assert configured("codec.name=mine", *LARGE_STEPS).codec.description


def test_the_size_of_gradients_is_the_runs_own_and_a_run_that_has_begun_is_only_warned(register):
    register("codec", "mine", codec_of(lambda self, x: x.half()))
    assert method_notes(configured("codec.name=mine", "checkpoint.resume=saved")) == []
    with pytest.raises(ValueError, match="4,194,304 tokens in a step"):
        configured("codec.name=mine", *LARGE_STEPS)
    (line,) = method_notes(configured("codec.name=mine", *LARGE_STEPS, "checkpoint.resume=saved"))
    assert "'mine' turns gradients into zeros" in line


def shared_ends():
    layer = nn.Linear(WIDTH, WIDTH)
    return layer, layer


@pytest.mark.parametrize(
    ("part", "sentence"),
    [
        (codec_of(lambda self, x: x + torch.rand_like(x)), "gives other values for the same input"),
        (codec_of(lambda self, x: x.to(torch.float8_e4m3fn)), "turns gradients into zeros.* by a scale"),
        (codec_of(lambda self, x: x * (x.abs() > 3e-4)), "turns gradients into zeros"),
        (codec_of(lambda self, x: x.half(), encode_gradient=rounded, decode_gradient=rounded), "turns gradients into"),
        (codec_of(lambda self, x: x * 0), "turns activations into zeros"),
        (codec_of(coarser_later, calls=0), "as its attribute `calls` counts on"),
        (codec_of(with_feedback), "gives other values for the same input"),
        (codec_of(lambda self, x: (x, x.new_ones(len(x), 1 + int((x > 3).sum())))), "must know the types and shapes"),
        (codec_of(lambda self, x: (x, x.abs().max())), "needs the batch as its first dimension"),
        (codec_of(lambda self, x: (x, 3)), "must return tensors"),
        (codec_of(lambda self, x: x[..., :4]), r"input's shape \[3, 32, 48\], but returns \[3, 32, 4\]"),
        (codec_of(lambda self, x: x / x.norm(dim=-1, keepdim=True)), "not finite of zeros"),
        (codec_of(lambda self, x: x.mul_(2)), "writes to the tensor"),
        (codec_of(lambda self, x: x.no_such_method()), "fails on a test input: AttributeError"),
        (codec_of(lambda self, x: x, encode_gradient=print), "needs both encode_gradient and decode_gradient"),
        (codec_of(lambda self, x: x, encode_grad=print, decode_grad=print), "Name it encode_gradient"),
        (lambda model: object(), "needs the methods encode and decode"),
        (lambda: None, "cannot be built: TypeError"),
        (lambda model: type("Codec", (nn.Linear,), {"encode": print, "decode": print})(2, 2), "would never learn"),
        (with_ends(shared_ends), "shares a parameter"),
        (with_ends(lambda: (nn.Linear(WIDTH, 8), nn.Linear(8, 9))), "has a receiver that returns"),
        (with_ends(lambda: (nn.Dropout(), nn.Identity())), "is random or changes a buffer"),
    ],
)
def test_a_codec_that_a_run_cannot_use_is_refused_in_one_sentence(register, part, sentence):
    register("codec", "mine", part)
    with pytest.raises(ValueError, match=f"^The codec 'mine' .*{sentence}") as refusal:
        configured("codec.name=mine")
    assert "\n" not in str(refusal.value)


@pytest.mark.parametrize(
    ("settings", "sentence"),
    [
        (["codec.name=top_k"], r"codec.name=top_k: .* Did you mean topk\?"),
        (["codec.overrides=[{who: boundary-0, name: quantised}]"], r"Did you mean quantized\?"),
        (["codec.name=topk", "codec.overrides=[{who: boundary-0, name: projection}]"], "one custom codec"),
        (["codec.options={share: 0.5}"], "is for a custom codec"),
        (["codec.name=topk", "codec.options={k: 3}"], "unexpected keyword argument 'k'"),
        (["codec.name=topk", "codec.description={forward: 3}"], "codec.description is malformed"),
        (["model.codec_ends=3"], "model.codec_ends is malformed"),
        (["codec.overrides=[{who: boundary-0, name: projection}]"], "name it in codec.name"),
        (["codec.name=projection", "local.zero_stage=3"], "neither with local.zero_stage=3"),
        (["codec.name=projection", "serve.while_training=true"], "cannot be served"),
        (["codec.name=projection", "codec.options={rounding: transform}"], "Set codec.ratio to 6 or less"),
        (["codec.name=projection", "codec.options={rounding: int8}"], "one of dense, quantized, transform"),
        (["codec.name=projection", "codec.options={share: 0.31}", "codec.forward=int4"], "int4 needs an even number"),
    ],
)
def test_settings_that_cannot_work_are_refused(examples, settings, sentence):
    with pytest.raises(ValueError, match=sentence):
        configured(*settings)


# Parameters that learn


def test_the_ends_count_as_parameters_of_their_stages_and_begin_as_in_the_whole_model(examples):
    model = configured("codec.name=projection", "model.vocab_size=256").model
    whole = dict(whole_model(model, 1).named_parameters())
    held = set()
    for spec in partition(model, 3):
        parameters = dict(build_stage(model, spec, 1).named_parameters())
        sizes = [parameter.numel() for parameter in parameters.values()]
        assert [rows * width for rows, width in gradient_layout(model, spec).tensors] == sizes
        assert trained_parameters(model, spec) == sum(sizes) > trained_parameters(replace(model, codec_ends=""), spec)
        assert all(torch.equal(parameter, whole[name]) for name, parameter in parameters.items())
        held |= set(parameters)
    assert held == set(whole)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["topk", "projection"])
def test_a_plan_counts_its_bytes_and_does_not_call_it_free(examples, name):
    config = configured(f"codec.name={name}")
    best = plan_json(make_plan(config, "", 0, []))["best"]
    assert best["worth"] is None and best["not_priced"] == [f"codec.name={name}"]
    assert f"codec.name={name} is not priced" in loss_costs(config, 3, 2)[0]
    assert loss_costs(config, 1, 2) == []


# The examples in a mesh


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.setattr(registry, "_parts", {})
    example("topk_codec.py", "TopK")
    example("learned_projection.py", "LearnedProjection")
    monkeypatch.chdir(tmp_path)
    Path("corpus.txt").write_text("".join(f"{number} times 3 is {3 * number}.\n" for number in range(2000)))
    return TINY | {"data": {"tokenizer": "bytes", "source": str(tmp_path / "corpus.txt")}}


def losses(result):
    return [step.loss for step in result.steps]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["topk", "projection"])
def test_an_example_follows_its_reference_through_a_kill_and_a_resume(run, tmp_path, name):
    settings = [f"codec.name={name}", "optimizer.schedule=constant"]
    saved = [f"checkpoint.url={tmp_path}/saved", "checkpoint.interval=2"]

    reference = losses(tessera.testing.reference(run, settings))
    killed = tessera.testing.simulate(run, [*settings, *saved, "train.steps=4"], faults=["kill stage-1/0 at step 2"])
    resumed = tessera.testing.simulate(run, [*settings, f"checkpoint.resume={tmp_path}/saved"])

    assert reference[-1] < reference[0] - 0.05
    assert losses(killed) + losses(resumed) == pytest.approx(reference, abs=1e-3)


@pytest.mark.slow
def test_learned_ends_are_averaged_in_rounds_saved_and_used_to_generate(run, tmp_path):
    settings = ["codec.name=projection", "codec.options={rounding: transform}", "codec.ratio=6"]
    settings += ["averaging.interval=3", "averaging.growth=0"]

    result = tessera.testing.simulate(run, [*settings, f"checkpoint.url={tmp_path}/saved"])

    assert losses(result) == pytest.approx(losses(tessera.testing.reference(run, settings, routes=result)), abs=1e-2)
    other = [
        *settings,
        f"checkpoint.resume={tmp_path}/saved",
        "layout.stages=2",
        "layout.max_model_share=1",
        "train.steps=9",
    ]
    with pytest.raises(tessera.ConfigError, match="Use that codec with the same stages"):
        tessera.testing.simulate(run, other)
    saved = open_saved_model(f"{tmp_path}/saved")
    with pytest.raises(ValueError, match="layers of the codec 'projection'"):
        export_model(saved, tmp_path / "exported")
    with pytest.MonkeyPatch.context() as patch:
        for variable, value in registry.hand_over(tmp_path).items():
            patch.setenv(variable, value)
        model = load_model(saved)
        start = dict(whole_model(saved.model, 0).named_parameters())
    ends = {name: value for name, value in model.module.named_parameters() if name.startswith("boundaries.")}
    assert len(ends) == 12 and not any(torch.equal(value, start[name]) for name, value in ends.items())
    ids = list(b"12 times")
    written = list(model.tokens(ids, 3, GREEDY))
    at_once = model.module(torch.tensor([ids + written[:-1]]))
    assert at_once[0, -3:].argmax(-1).tolist() == written and math.isfinite(at_once.sum())

"""`transform` for pretrained weights: its messages, and its calibration by stages and by the reference."""

from __future__ import annotations

import dataclasses

import numpy as np
import pytest
import torch

from actors.interface.counted_tokens import StepSamples
from actors.steps.shared.shard_jobs import Purpose
from orchestrator.run.reference.training import run_reference
from sharding.codecs.base import Known
from sharding.codecs.boundary import build_boundary
from sharding.codecs.formats import Direction, boundary_bytes_per_token
from sharding.codecs.preparation import calibration_values, codec_steps
from sharding.compression.calibration import Calibration
from sharding.config import DENSE, CodecConfig, ModelConfig, OptimizerConfig
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.plan.partition import partition
from sharding.train_config import TrainConfig
from tests.sharding.pretrained.models import model_config, save_model

WIDE = ModelConfig(vocab_size=50, hidden_size=192, pretrained="a model")
RATIOS = pytest.mark.parametrize("ratio", [4, 8])


def boundary(ratio, model=WIDE):
    return build_boundary(CodecConfig("transform", ratio=ratio), model)


def activations(sequences=2, tokens=128, seed=0):
    """Return tokens that their ids predict in part and that vary in few directions, and their labels."""
    fixed, generator = torch.Generator().manual_seed(9), torch.Generator().manual_seed(seed)
    table, mixing = torch.randn(50, 192, generator=fixed), torch.randn(192, 192, generator=fixed)
    ids = torch.randint(50, (sequences, tokens + 1), generator=generator)
    noise = torch.randn(sequences, tokens, 192, generator=generator) / torch.arange(1, 193)
    return table[ids[:, :-1]] + noise @ mixing, ids[:, 1:]


def error(found, exact):
    return float((found - exact).square().sum() / exact.square().sum())


@pytest.mark.parametrize("ratio", [4, 5.5, 8])
@pytest.mark.parametrize(("width", "tokens"), [(576, 256), (896, 63), (4096, 2048), (48, 16)])
def test_the_ratio_counts_all_bytes_of_both_directions(ratio, width, tokens):
    codec, model = CodecConfig("transform", ratio=ratio), dataclasses.replace(WIDE, hidden_size=width)
    sent = sum(boundary_bytes_per_token(codec, model, way, tokens) for way in Direction)
    assert ratio <= 4 * width / sent < 1.05 * ratio


@RATIOS
def test_massive_tokens_travel_in_bf16_and_do_not_harm_the_others(ratio):
    (x, labels), codec = activations(), boundary(ratio).forward
    massive, known = x.clone(), Known.of(labels)
    massive[:, 0, 7], massive[1, 40, 9] = 20_000, -900
    usual, found = (codec.decode(codec.encode(one, known), "cpu", known) for one in (x, massive))
    assert torch.equal(found[:, 0], massive[:, 0].bfloat16().float())
    assert torch.equal(found[1, 40], massive[1, 40].bfloat16().float())
    assert error(found[:, 41:], x[:, 41:]) < 1.5 * error(usual, x)
    assert error(usual, x) < {4: 0.002, 8: 0.06}[ratio]


@RATIOS
def test_padding_and_gradients_of_zero_leave_their_bits_to_the_other_tokens(ratio):
    (x, labels), codecs = activations(), boundary(ratio)
    padded = torch.cat((~labels[:, :8], labels[:, 8:64], ~labels[:, 64:]), 1)
    for codec in (codecs.forward, codecs.backward):
        full, short = (codec.decode(codec.encode(x, Known.of(one)), "cpu", Known.of(one)) for one in (labels, padded))
        # Twice the bits square the error, which is more than half of it where there is less than a bit a value.
        assert error(short[:, :64], x[:, :64]) < max(error(full, x) / 2, 1.1 * error(full, x) ** 2)
        assert not short[:, 64:].any()
    sparse = x * (torch.arange(128) % 2).view(-1, 1)
    assert not codecs.backward.decode(codecs.backward.encode(sparse))[:, ::2].any()


@RATIOS
@pytest.mark.parametrize(("width", "tokens"), [(192, 64), (20, 2)])
def test_unusual_tensors_and_any_bytes_decode_to_the_right_shape(ratio, width, tokens):
    codecs = boundary(ratio, dataclasses.replace(WIDE, hidden_size=width, dtype="bf16"))
    x = torch.randn(4, tokens, width).bfloat16()
    x[0], x[1, 1, 3], x[2, 0, 0] = 0, torch.nan, torch.inf
    for codec in (codecs.forward, codecs.backward):
        arrays = codec.encode(x)
        found = codec.decode(arrays)
        assert (found.shape, found.dtype) == (x.shape, x.dtype)
        assert not found[0].any()
        assert not found[1:3].isfinite().any(), "a training that diverges is noticed"
        assert found[3].isfinite().all()
        assert all(np.array_equal(one[3:], alone) for one, alone in zip(arrays, codec.encode(x[3:]), strict=True))
        garbage = tuple(np.random.default_rng(0).integers(256, size=one.shape).astype(one.dtype) for one in arrays)
        assert codec.decode(garbage).shape == x.shape
        with pytest.raises(ValueError, match="expects"):
            codec.decode(arrays[:-1])


@pytest.mark.slow
def test_a_calibration_has_the_same_bits_in_any_order_and_saves_most_of_the_error():
    (x, labels), codecs, other = activations(16), boundary(8), Calibration(50, 192)
    g, (held_out, held_labels) = torch.randn(x.shape), activations(seed=1)

    def held_out_error():
        known = Known.of(held_labels)
        return error(codecs.forward.decode(codecs.forward.encode(held_out, known), "cpu", known), held_out)

    before = held_out_error()
    codecs.calibration.add(other.observe(x, g, labels[:, :-1]))
    for step in (range(15, 4, -1), range(5)):
        other.add(sum(other.observe(x[n : n + 1], g[n : n + 1], labels[n : n + 1, :-1]) for n in step))
    codecs.calibration.finish()
    other.finish()
    assert other.state.numpy().tobytes() == codecs.calibration.state.numpy().tobytes()
    assert held_out_error() < before / 4


class Conversations:
    """Random tokens of which the first and the last ones do not count."""

    def microbatch(self, step, index):
        sample = np.random.default_rng([step, index]).integers(1, 320, (2, 33), dtype=np.int32)
        sample[:, :4], sample[1, 20:] = ~sample[:, :4], ~sample[1, 20:]
        return sample

    def validation(self, index):
        return self.microbatch(1000, index)


TRAIN = TrainConfig(steps=3, num_microbatches=4, microbatch_size=2, seq_len=32, validation_microbatches=2)
ADAMW = OptimizerConfig(lr=1e-3, warmup_steps=2, max_grad_norm=0)
EIGHT = CodecConfig("transform", ratio=8)


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    folder = save_model(tmp_path_factory.mktemp("model"), "smollm2", hidden_size=64, num_hidden_layers=3)
    return model_config(folder, lora_rank=4)


def reference(model, codec, train=TRAIN):
    steps = []
    run_reference(model, ADAMW, train, Conversations(), steps.append, 1, 3, codec=codec)
    return steps


@pytest.mark.slow
def test_a_calibration_comes_on_top_of_the_updates_and_is_followed_by_a_check(model):
    dense, coded = reference(model, DENSE), reference(model, EIGHT)
    assert [step.lr for step in coded] == [0] * 4 + [step.lr for step in dense]
    assert [step.loss for step in coded[4:-1]] == pytest.approx([step.loss for step in dense[:-1]], rel=0.01)
    assert [step.step for step in coded if step.validation_loss] == [4, 7]
    (check,) = [step.check for step in coded + dense if step.check]
    assert (check.step, check.loss, check.dense_loss) == (4, coded[4].validation_loss, dense[0].validation_loss)
    unvalidated = reference(model, CodecConfig("quantized"), dataclasses.replace(TRAIN, validate_every=0))[0]
    assert (unvalidated.validation_loss, unvalidated.check.dense_loss) == (None, check.dense_loss)


@pytest.mark.slow
@pytest.mark.usefixtures("one_rank")
def test_replicas_newcomers_and_both_sides_calibrate_alike_and_train_as_the_reference(model):
    steps = codec_steps(EIGHT, model, TRAIN, 3)
    specs = [
        EngineSpec(
            model=model,
            stage=one,
            optimizer=ADAMW,
            train=TrainConfig(seed=0, steps=3, num_microbatches=1),
            codec=EIGHT,
            codec_steps=steps,
        )
        for one in partition(model, 3)
    ]
    stages, losses = [[StageEngine(spec), StageEngine(spec)] for spec in specs], []
    samples, initial = StepSamples(Conversations(), TRAIN, steps), stages[1][0].parameter_hash()
    for step in range(steps.total(TRAIN.steps)):
        losses.append(0.0)
        for index, repeated in ((0, False), (1, False), (1, True), (2, False), (3, False)):
            first, middle, last = (engines[index >> number & 1] for number, engines in enumerate(stages))
            (ids, labels, _), key = samples.tensors(step, index, Purpose.TRAIN, "int32"), (step, index)
            weight = samples.scale(step, Purpose.TRAIN) / 4
            sent = middle.forward(key, first.forward(key, (ids,), True, labels), True, labels)
            result = last.loss(key, sent, labels, weight)
            first.backward(key, middle.backward(key, result.gradient))
            losses[-1] += 0 if repeated else result.loss * weight
        for spec, engines in zip(specs, stages, strict=True):
            total = sum(
                one.calibration.export_calibration() if steps.calibrates(step) else one.export_gradient()
                for one in engines
            )
            assert (len(total) == calibration_values(EIGHT, model, spec.stage)) == steps.calibrates(step)
            for engine in engines:
                engine.apply(total.copy(), 1.0, step)
        if step in (1, 4):
            stages[1][1] = StageEngine(specs[1])
            stages[1][1].load_named_state(stages[1][0].named_state())
        assert (stages[1][0].parameter_hash() == initial) == steps.calibrates(step)
    states = [values for engines in stages for one in engines for at, values in one.named_state() if "codec" in at.name]
    assert (len(states), len({one.numpy().tobytes() for one in states})) == (8, 2)
    assert losses == pytest.approx([step.loss for step in reference(model, EIGHT)[:-1]], rel=1e-5)

"""Products in FP8 equal torchao's own layer, and leave the replicas' parameters equal."""

from __future__ import annotations

from dataclasses import replace
from unittest import mock

import numpy as np
import pytest
import torch

from benchmarks.families.equality import LORA, STEPS, config_for
from sharding.config import OptimizerConfig
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.local_config import LocalConfig
from sharding.model import fusions
from sharding.model.stage import whole_model
from sharding.parallel import fp8
from sharding.parallel.layers import ColumnParallelLinear
from sharding.plan.partition import whole_stage
from sharding.sections import Sections
from sharding.train_config import ScheduleName, TrainConfig
from tests.sharding.generic.conftest import in_own_folder  # noqa: F401 (a fixture)
from tests.sharding.generic.models import write_model
from tests.sharding.gpu.training import MODEL
from tests.sharding.support.engines import state_bytes

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_rank")]
ODD = replace(MODEL, hidden_size=40, num_heads=2, num_kv_heads=1, intermediate_size=50, num_layers=2)
IDS = np.random.default_rng(0).integers(0, ODD.vocab_size, (3, 14)).astype(np.int32)
X, LABELS = IDS[:, :-1].copy(), IDS[:, 1:].copy()


def engine_of(dtype="fp8", schedule=ScheduleName.ZERO_BUBBLE, **local):
    train = TrainConfig(num_microbatches=1, microbatch_size=3, seq_len=13, schedule=schedule)
    settings = LocalConfig(device="cpu", dtype=dtype, **local)
    optimizer = OptimizerConfig(warmup_steps=0)
    return StageEngine(EngineSpec(model=ODD, stage=whole_stage(ODD), optimizer=optimizer, train=train, local=settings))


def gradient_of(engine, ids=X, labels=LABELS):
    engine.loss((0, 0), ids, labels, 1.0)
    return engine.export_gradient()


def distance(found, wanted):
    return np.linalg.norm(found - wanted) / np.linalg.norm(wanted)


def counting_products():
    return mock.patch.object(fp8, "_product", side_effect=fp8._product)


def random_layer(inputs, outputs, bias):
    """It computes in fp32, so that only FP8 rounds."""
    torch.manual_seed(0)
    layer = ColumnParallelLinear(inputs, outputs, range(outputs), bias=bias)
    for parameter in layer.parameters():
        torch.nn.init.normal_(parameter)
    return layer


def by_torchao(layer):
    fp8.factor_types()  # imports it without warnings
    from torchao.float8 import Float8LinearConfig
    from torchao.float8.float8_linear import Float8Linear

    return Float8Linear.from_float(layer, Float8LinearConfig(emulate=True))


@pytest.mark.parametrize(("tokens", "inputs", "outputs"), [(16, 32, 48), (7, 40, 19), (1, 17, 16)])
def test_all_three_products_equal_those_of_torchaos_layer(tokens, inputs, outputs):
    layer = random_layer(inputs, outputs, bias=True)
    x = torch.randn(2, tokens, inputs, requires_grad=True)
    g = torch.randn(2, tokens, outputs) * 1e-6

    def results(module):
        y = module(x)
        return [values.numpy() for values in (y.detach(), *torch.autograd.grad(y, (x, layer.weight), g))]

    exact = results(layer)
    fp8.Fp8Products([layer])
    for found, wanted, unrounded in zip(results(layer), results(by_torchao(layer)), exact, strict=True):
        assert distance(found, wanted) < 1e-5
        assert 0.01 < distance(found, unrounded) < 0.1


@pytest.mark.parametrize("value", [torch.inf, torch.nan])
def test_saturation_hides_no_value_that_is_not_finite(value):
    layer = random_layer(16, 16, bias=False)
    fp8.Fp8Products([layer])
    x = torch.zeros(4, 16)
    assert not layer(x).any()
    x[1, 2] = value  # in place, so the cast of the same tensor must not be used again
    assert not layer(x).isfinite().all()
    assert layer(x[:0]).shape == (0, 16)


@pytest.mark.parametrize(
    ("settings", "repeated"),
    [({}, 0), ({"schedule": ScheduleName.ONE_F_ONE_B, "zero_stage": 3}, 0), ({"activation_checkpointing": True}, 6)],
)
def test_an_engine_has_the_gradient_of_a_model_with_torchaos_layers(settings, repeated):
    whole = whole_model(ODD, 0).bfloat16()
    for name, layer in list(whole.layers.named_modules()):
        if isinstance(layer, torch.nn.Linear):
            whole.layers.set_submodule(name, by_torchao(layer))
    loss = whole(torch.from_numpy(X).long(), labels_BT=torch.from_numpy(LABELS).long())
    wanted = torch.cat([part.flatten() for part in torch.autograd.grad(loss, list(whole.parameters()))]).float().numpy()
    with counting_products() as product:
        found = gradient_of(engine_of(**settings))
    assert product.call_count == ODD.num_layers * (3 * 7 + repeated), "none for the head, nor a block's last one again"
    assert distance(found, wanted) < 0.01 < 0.03 < distance(gradient_of(engine_of("bf16")), wanted)


def test_a_replica_in_fp8_keeps_the_parameters_of_one_in_bf16():
    replicas = [engine_of("fp8"), engine_of("bf16")]
    first_loss = replicas[0].evaluate(X, LABELS)
    for step in range(3):
        for replica in replicas:
            replica.loss((step, 0), X, LABELS, 1.0)
        gradients = [replica.export_gradient() for replica in replicas]
        assert 0.01 < distance(*gradients) < 0.25
        for replica in replicas:
            replica.apply(sum(gradients) / 2, 1.0, step)
    assert state_bytes(replicas[0]) == state_bytes(replicas[1])
    assert replicas[0].evaluate(X, LABELS) < first_loss


@pytest.mark.parametrize("backend", ["aot_eager", pytest.param("inductor", marks=pytest.mark.large)])
def test_one_compiled_cast_for_each_type_serves_all_sizes(backend, monkeypatch):
    monkeypatch.setattr(fusions, "BACKEND", backend)
    compiled = fusions.Fusions()
    generator = torch.Generator().manual_seed(0)
    for sizes, stance in [((32, 32), "default"), ((48, 80), "fail_on_recompile"), ((112, 16), "fail_on_recompile")]:
        x = torch.randn(sizes, generator=generator).bfloat16()
        for dtype in set(fp8.factor_types()):
            fusions._compiled(fp8.cast_to_fp8, backend)  # torch.compile itself is refused under that stance
            with torch.compiler.set_stance(stance):
                found = compiled.fp8_cast(x, dtype)
            for part, wanted in zip(found, fp8.cast_to_fp8(x, dtype), strict=True):
                assert part.is_contiguous() and torch.equal(part.float(), wanted.float())


def test_a_shard_tries_the_compiled_cast_and_uses_it(monkeypatch):
    monkeypatch.setattr(fusions, "_compiled", lambda formula, backend: formula)
    with mock.patch.object(fusions.Fusions, "fp8_cast", autospec=True, side_effect=fusions.Fusions.fp8_cast) as cast:
        engine = engine_of(compile=True)
        assert "FP8 cast" in engine.compilation.take_notice()
        cast.reset_mock()
        gradient_of(engine)
    assert cast.call_count == ODD.num_layers * (4 + 7 + 2 * 7), "four inputs, seven gradients, and each weight twice"


@pytest.mark.parametrize(
    ("settings", "products"),
    [
        ((), 3),
        (LORA, 2),
        ((*LORA, "model.frozen=int8"), 2),
        pytest.param(("local.compile=true",), 3, marks=pytest.mark.large),
    ],
)
def test_a_mixture_of_transformers_has_only_its_attention_in_fp8(settings, products, monkeypatch):
    monkeypatch.setattr(fusions, "_compiled", lambda formula, backend: formula)
    monkeypatch.setattr(torch.nn.Module, "compile", _traced)
    folder = write_model("qwen3_moe", num_hidden_layers=2)
    ids, labels = (part.numpy() for part in STEPS[0][0])

    def gradient(dtype):
        config = config_for(folder, "layout.stages=1", "local.device=cpu", f"local.dtype={dtype}", *settings)
        engine = StageEngine(EngineSpec(**Sections.taken_from(config), stage=whole_stage(config.model)))
        return gradient_of(engine, ids, labels)

    if "local.compile=true" in settings:  # a mock would end the graph
        found = gradient("fp8")
    else:
        with counting_products() as product:
            found = gradient("fp8")
        without_input_gradient = 3 if products == 2 else 0  # nothing before the first layer is trained
        assert product.call_count == 2 * 4 * products - without_input_gradient
    assert 0.01 < distance(found, gradient("bf16")) < 0.25


def _traced(module, compile_module=torch.nn.Module.compile):
    with mock.patch.dict("os.environ", TORCHDYNAMO_DISABLE="0"):
        compile_module(module, backend="aot_eager")

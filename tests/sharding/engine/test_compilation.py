"""Compiled kernels give the reference's results, are compiled once, and never keep a shard from training."""

from __future__ import annotations

import os
import threading
import time
from dataclasses import replace
from itertools import chain, repeat
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import torch

from sharding.config import ModelConfig, OptimizerConfig
from sharding.engine import card_room, compilation
from sharding.engine.compilation import Compilation
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.local_config import LocalConfig
from sharding.model import fusions
from sharding.model.interface import PassContext
from sharding.model.kernel_trials import KernelShapes
from sharding.model.kernels import EAGER, Kernels
from sharding.model.loss import mean_cross_entropy
from sharding.model.stage import whole_model
from sharding.parallel.group import ALONE
from sharding.plan import loss_chunks
from sharding.plan.partition import partition, whole_stage
from sharding.train_config import TrainConfig
from tests.sharding.support.engines import one_rank

__all__ = ["one_rank"]
pytestmark = pytest.mark.usefixtures("one_rank")
SIZES = {"vocab_size": 64, "hidden_size": 32, "num_layers": 2, "num_heads": 4, "num_kv_heads": 2}
MODEL = ModelConfig(**SIZES, intermediate_size=48, family="qwen3", mask_documents=True, separator_id=0)
TRAIN = TrainConfig(num_microbatches=1, microbatch_size=2, seq_len=24, z_loss=0.01)
SHAPES = KernelShapes.of(MODEL, whole_stage(MODEL), ALONE, 48, 0.0, "cpu")


@pytest.fixture
def uncompiled(monkeypatch):
    """The formulas run as they are, without torch's compiler."""
    monkeypatch.setattr(fusions.Fusions, "_call", lambda _, formula, tensors, constants: formula(*tensors, *constants))


def rows(seed, batch=2, tokens=24):
    """Return ids and labels, of which every eighth or so ends a document."""
    rng = np.random.default_rng(seed)
    ids = (rng.integers(1, 64, (batch, tokens + 1)) * (rng.random((batch, tokens + 1)) > 1 / 8)).astype(np.int32)
    return ids[:, :-1].copy(), ids[:, 1:].copy()


def engine_of(model=MODEL, **local):
    settings = LocalConfig(device="cpu", zero_stage=0, **local)
    return StageEngine(
        EngineSpec(model=model, stage=whole_stage(model), optimizer=OptimizerConfig(), train=TRAIN, local=settings)
    )


def assert_equals_reference(engine, ids, labels, rounding):
    whole = whole_model(engine.spec.model, engine.spec.train.seed)
    logits = whole(torch.from_numpy(ids).long(), context=PassContext.of(labels, separator=0))
    expected = mean_cross_entropy(logits, torch.from_numpy(labels).long(), TRAIN.z_loss)
    gradient = torch.cat([one.flatten() for one in torch.autograd.grad(expected, list(whole.parameters()))]).numpy()
    engine.discard()
    assert engine.loss((0, 0), ids, labels, 1.0).loss == pytest.approx(expected.item(), rel=rounding)
    assert np.linalg.norm(engine.export_gradient() - gradient) <= 10 * rounding * np.linalg.norm(gradient)


@pytest.mark.parametrize("compiles", [False, True])
@pytest.mark.parametrize(("family", "dtype", "rounding"), [("llama", "fp32", 1e-6), ("qwen3", "bf16", 2**-8)])
def test_both_paths_equal_the_reference_within_rounding(family, dtype, rounding, compiles, uncompiled, monkeypatch):
    monkeypatch.setattr(loss_chunks, "FEW_LOGITS", 1000)
    engine = engine_of(replace(MODEL, family=family), dtype=dtype, compile=compiles, activation_checkpointing=True)
    assert not compiles or len(engine.compilation.chosen) == 4, engine.compilation.take_notice()
    assert_equals_reference(engine, *rows(0), rounding)


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["eager", pytest.param("inductor", marks=pytest.mark.large)])
def test_one_graph_serves_all_blocks_documents_and_lengths(backend, monkeypatch):
    monkeypatch.setattr(loss_chunks, "FEW_LOGITS", 1000)
    monkeypatch.setattr(fusions, "BACKEND", backend)
    engine = engine_of(compile=True, activation_checkpointing=True)
    assert engine.compilation.chosen == ("norm", "normed_rotation", "swiglu", "loss"), engine.compilation.take_notice()
    stance = torch.compiler.set_stance
    graphs = torch._dynamo.utils.counters["stats"]["unique_graphs"]
    assert_equals_reference(engine, *rows(0, 1, 1), 1e-6)  # there is no graph for one token, and no time to make one
    assert torch._dynamo.utils.counters["stats"]["unique_graphs"] == graphs
    monkeypatch.setattr(torch.compiler, "set_stance", lambda _: stance("fail_on_recompile"))
    for seed, shape in enumerate([(2, 24), (2, 24), (1, 20), (3, 10)]):
        assert_equals_reference(engine, *rows(seed, *shape), 1e-6)


def test_a_microbatch_in_flight_is_recomputed_with_the_kernels_that_it_began_with(uncompiled):
    whole = whole_model(MODEL, 0)
    whole.activation_checkpointing = True
    ids = torch.from_numpy(rows(0)[0]).long()
    before = whole(ids).square().sum()
    Compilation(SHAPES, whole.use_kernels).compile_now()
    after = whole(ids).square().sum()
    one, other = (torch.autograd.grad(loss, whole.embedding.weight)[0] for loss in (before, after))
    assert torch.dist(one, other) <= 1e-5 * one.norm()


def test_a_processor_does_not_compile_by_itself():
    assert engine_of(compile="auto").compilation is None


def finished(monkeypatch, *, polls=2, spare=1 << 40, host_bytes=0):
    """Return the kernels that `auto` ends with, its notice, and its steps. The other process only takes time."""
    monkeypatch.setattr(Compilation, "_fill_cache", lambda _: iter([None] * polls))
    monkeypatch.setattr(compilation, "available_memory", lambda: 1 << 40)
    used = [EAGER]
    choice = Compilation(SHAPES, used.append)
    choice.compile_beside(host_bytes, spare)
    steps = 0
    while not choice.is_done:
        assert used == [EAGER] and not choice.take_notice()
        choice.advance()
        steps += 1
    notice = choice.take_notice()
    assert "\n" not in notice and not choice.take_notice()
    return used[-1], notice, steps


@pytest.fixture
def with_compilers(monkeypatch, uncompiled):
    find = compilation.importlib.util.find_spec
    monkeypatch.setattr(compilation.importlib.util, "find_spec", lambda name: name == "triton" or find(name))
    monkeypatch.setattr(compilation.shutil, "which", lambda name: name)


def test_only_faster_kernels_are_kept_and_each_pass_waits_for_one_at_most(with_compilers, monkeypatch):
    def seconds(kernel, sample):
        return 2 if kernel in vars(EAGER).values() else 1 if kernel.__name__ == "swiglu" else 3

    monkeypatch.setattr(compilation, "seconds_of", seconds)
    kernels, notice, steps = finished(monkeypatch, polls=50)
    assert replace(kernels, swiglu=EAGER.swiglu) == Kernels() != kernels
    assert notice.endswith("kernels for swiglu") and steps == 50 + 4


@pytest.mark.parametrize(("taken", "fits"), [(1 << 30, False), (3 << 30, True)])
def test_memory_that_the_shard_has_already_is_not_needed_again(taken, fits, with_compilers, monkeypatch):
    monkeypatch.setattr(compilation, "own_memory", lambda: taken)
    monkeypatch.setattr(compilation, "seconds_of", lambda *_: 0)
    assert (finished(monkeypatch, host_bytes=1 << 40)[0] is not EAGER) == fits


def test_a_card_has_less_to_spare_with_more_microbatches_in_flight(monkeypatch):
    card = SimpleNamespace(memory=lambda: (1 << 30, 1 << 30), own_memory=lambda: (0, 0))
    monkeypatch.setattr(card_room, "accelerator", lambda _: card)
    spec = EngineSpec(model=MODEL, stage=partition(MODEL, 2, [1, 1])[0], train=TRAIN)
    one, many = (card_room.CardRoom(spec, spec.stage, "cuda", int, count).spare_bytes() for count in (1, 8))
    assert many < one


def test_the_import_of_the_compiler_does_not_count_as_a_slow_load(with_compilers, monkeypatch):
    clock = chain([0], repeat(10 * compilation.LONGEST_LOAD_S))
    monkeypatch.setattr(compilation, "time", SimpleNamespace(monotonic=lambda: next(clock)))
    monkeypatch.setattr(compilation, "seconds_of", lambda *_: 0)
    assert finished(monkeypatch)[0] is not EAGER


def test_passes_go_on_and_load_no_kernel_until_a_thread_has_imported_the_compiler(with_compilers, monkeypatch):
    def compiled_at_once(*_, stdout, **options):
        stdout.write(compilation.DONE.encode())
        return mock.Mock(**{"poll.return_value": 0})

    is_imported = threading.Event()
    loads = mock.Mock(return_value=0.0)
    monkeypatch.setattr(compilation.subprocess, "Popen", compiled_at_once)
    monkeypatch.setattr(compilation, "available_memory", lambda: 1 << 40)
    monkeypatch.setattr(compilation, "load_compiler", lambda: is_imported.wait(600))
    monkeypatch.setattr(compilation, "largest_distance", loads)
    monkeypatch.setattr(compilation, "seconds_of", lambda *_: 0)
    choice = Compilation(SHAPES, lambda kernels: None)
    choice.compile_beside(0, 1 << 40)
    for _ in range(20):
        choice.advance()
    assert not loads.called and not choice.is_done
    is_imported.set()
    while not choice.is_done:
        choice.advance()
    assert choice.chosen, choice.take_notice()


@pytest.mark.parametrize("outcome", [True, False, RuntimeError("no launcher")])
def test_the_update_is_fused_only_if_its_kernel_has_the_right_bits(outcome, uncompiled, monkeypatch):
    monkeypatch.setattr(compilation, "has_equal_bits", mock.Mock(side_effect=[outcome]))
    fuse = mock.Mock()
    choice = Compilation(SHAPES, lambda kernels: None, fuse)
    choice.compile_now()
    assert choice.chosen and fuse.called == (outcome is True) == choice.take_notice().endswith("AdamW")


def test_a_model_without_the_built_in_blocks_compiles_only_its_loss(uncompiled, monkeypatch):
    monkeypatch.setattr(loss_chunks, "FEW_LOGITS", 1000)
    model = replace(MODEL, block="custom", num_heads=0, num_kv_heads=0)
    choice = Compilation(KernelShapes.of(model, whole_stage(MODEL), ALONE, 48, 0.0, "cpu"), lambda kernels: None)
    choice.compile_now()
    assert choice.chosen == ("loss",)


def fail(*_):
    raise RuntimeError("Python.h is missing\nand many more lines")


@pytest.mark.parametrize(
    ("owner", "name", "value", "reason"),
    [
        (compilation.shutil, "which", lambda name: None, "no C compiler"),
        (compilation, "COMPILER_ON_CARD", 1 << 50, "memory"),
        (compilation, "LONGEST_LOAD_S", -1, "too long"),
        (compilation, "seconds_of", lambda kernel, _: kernel not in vars(EAGER).values(), "eager ones are faster"),
        (fusions, "_swiglu_forward", lambda gate, up: gate * up, "swiglu differs"),
        (fusions, "_swiglu_backward", lambda g, gate, up: (g * torch.nan, g), "swiglu differs"),
        (fusions, "_norm_forward", fail, "Python.h is missing"),
    ],
)
def test_otherwise_the_eager_kernels_stay_and_one_line_says_why(
    owner, name, value, reason, with_compilers, monkeypatch
):
    monkeypatch.setattr(owner, name, value)
    kernels, notice, _ = finished(monkeypatch)
    assert kernels is EAGER and reason in notice


@pytest.mark.large
@pytest.mark.slow
def test_another_process_fills_the_cache_from_which_the_shard_loads(monkeypatch, tmp_path):
    monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", os.environ.get("TORCHINDUCTOR_CACHE_DIR", str(tmp_path)))
    monkeypatch.setattr(compilation, "check_compiler", lambda *_: None)
    monkeypatch.setattr(compilation, "LONGEST_LOAD_S", 1e9)
    monkeypatch.setattr(compilation, "seconds_of", lambda kernel, _: kernel in vars(EAGER).values())
    choice = Compilation(replace(SHAPES, columns=40), lambda kernels: None)
    torch.compiler.reset()
    counted = torch._dynamo.utils.counters["inductor"]
    counted.clear()
    choice.compile_beside(0, 0)
    while not choice.is_done:  # the other process has a deadline
        time.sleep(0.1)
        choice.advance()
    assert len(choice.chosen) == 3, choice.take_notice()
    assert (counted["fxgraph_cache_hit"], counted["fxgraph_cache_miss"]) == (6, 0)

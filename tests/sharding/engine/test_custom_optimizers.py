"""Engines with users' optimizers: they equal the reference, and their states move and resume."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
import torch

from actors.shards.storage.part_saver import load_checkpoint
from checkpoint.format.slices import CUSTOM_INNER, CUSTOM_OUTER, part_of
from orchestrator.run.reference.routes import RoundRoutes
from sharding.config import AveragingConfig
from sharding.plan.optimizer_traits import checkpoint_values
from tests.sharding.engine.test_local_steps import saved
from tests.sharding.support.custom_optimizers import custom_replicas, custom_sections, registered
from tests.sharding.support.engines import state_bytes
from tests.sharding.support.pipeline import MODEL
from tests.sharding.support.replicas import ALONE, AVERAGING, ROUNDS, UNEVEN, Replicas

pytestmark = [pytest.mark.usefixtures("one_rank", "parts"), pytest.mark.slow]


@pytest.fixture(scope="module")
def parts(tmp_path_factory):
    with registered(tmp_path_factory.mktemp("parts")):
        yield


@pytest.mark.parametrize(
    ("name", "outer", "local"),
    [
        ("soap", "outer_adam", {"zero_stage": 0}),
        ("rmsprop", "nesterov", {"zero_stage": 3}),
        ("counting", "nesterov", {"zero_stage": 2, "offload": "cpu"}),
        ("muon", "outer_adam", {}),
    ],
)
def test_replicas_are_equal_after_a_round_and_equal_the_reference(name, outer, local):
    replicas = custom_replicas(name, outer, **local).train()
    assert [len(hashes) for hashes in replicas.hashes()] == [1, 1]
    assert replicas.error() < 1e-3


def test_a_bf16_model_takes_its_steps_in_fp32():
    replicas = custom_replicas("counting", model=replace(MODEL, dtype="bf16")).train()
    norm = dict(replicas.engines[-1].full_parameters())["norm.weight"]
    assert 0 < (norm - 1).abs().max() < 1e-3, "bf16 cannot add so little to a weight"
    assert replicas.error() < 1e-3


def test_torchs_nesterov_as_a_custom_outer_optimizer_equals_the_built_in_one_in_full_and_in_single_step_rounds():
    rounds = [RoundRoutes(0, [UNEVEN] * 3), RoundRoutes(3, [UNEVEN] * 3), RoundRoutes(6, [UNEVEN])]
    ours, theirs = (custom_replicas("sgd", outer).train(rounds) for outer in ("nesterov", "torch_nesterov"))
    for (name, values), (_, others) in zip(*(run.engines[0].full_parameters() for run in (ours, theirs)), strict=True):
        assert torch.allclose(values, others, rtol=0, atol=1e-8), name


@pytest.mark.parametrize(("name", "outer"), [("soap", "outer_adam"), ("counting", "nesterov")])
def test_one_replica_resumes_exactly_from_a_checkpoint(name, outer, tmp_path):
    rounds = [RoundRoutes(first, [ALONE] * 2) for first in (0, 2, 4)]
    run = custom_replicas(name, outer, "a").train(rounds[:2])
    resumed = custom_replicas(name, outer, "a", zero_stage=3)
    for number, (old, new) in enumerate(zip(run.engines, resumed.engines, strict=True)):
        load_checkpoint(new, saved([old], tmp_path / str(number)), 0, 1, reads=True)
    assert resumed.train(rounds[2:]).hashes() == run.train(rounds[2:]).hashes()


def test_a_joiner_gets_the_outer_state_and_dropped_work_leaves_no_trace():
    replicas = custom_replicas("soap", "outer_adam").train(ROUNDS[:2])
    joiners = custom_replicas("soap", "outer_adam", "b")
    replicas.step(4, UNEVEN)
    for stage, new in zip(replicas.stages, joiners.engines, strict=True):
        new.load_named_state(stage["a"].named_state())
        stage["a"].discard()
        stage["b"] = new
    replicas.engines = [engine for stage in replicas.stages for engine in stage.values()]
    a, b = replicas.stages[0].values()
    assert not any(name.startswith(CUSTOM_INNER) for name in state_bytes(a))
    replicas.step(4, ["aa"])
    replicas.step(4, ["bb"])
    assert np.array_equal(a.export_round(4, 3), b.export_round(4, 3))
    replicas.average(4, 3)
    assert state_bytes(a) == state_bytes(b)


def test_after_exact_averages_a_joiner_gets_the_state_and_takes_the_same_steps():
    a, b = custom_replicas("rmsprop", averaging=AveragingConfig()).stages[0].values()
    gradients = np.random.default_rng(0).normal(size=(2, a.gradient_length)).astype(np.float32)
    a.apply(gradients[0], 0.5, 0)
    b.load_named_state(a.named_state())
    for engine in (a, b):
        engine.apply(gradients[1], 0.5, 1)
    assert state_bytes(a) == state_bytes(b)


@pytest.mark.parametrize(
    ("name", "outer", "options", "keeps_inner", "keeps_outer"),
    [
        ("soap", "outer_adam", {"sides": 1, "beta1": 0.5}, True, True),
        ("soap", "outer_adam", {"sides": 2}, False, True),
        ("rmsprop", "torch_nesterov", {}, False, False),
    ],
)
def test_a_resume_keeps_the_states_that_still_fit(name, outer, options, keeps_inner, keeps_outer, tmp_path):
    old = custom_replicas("soap", "outer_adam", "a").train([RoundRoutes(0, [ALONE])]).engines[0]
    optimizer, averaging = custom_sections(name, outer, options=options)
    new = Replicas(optimizer, "a", averaging=averaging).engines[0]
    load_checkpoint(new, saved([old], tmp_path), 0, 1, reads=True)
    assert new.parameter_hash() == old.parameter_hash()
    for prefix, keeps in ((CUSTOM_INNER, keeps_inner), (CUSTOM_OUTER, keeps_outer)):
        assert {bool(values.any()) for one, values in new.named_state(moments=True) if prefix in one.name} == {keeps}


def test_a_checkpoint_without_moments_or_averages_has_no_custom_ones_and_resumes(tmp_path):
    run = custom_replicas("soap", "outer_adam", "a").train([RoundRoutes(0, [ALONE])])
    engine = run.engines[0]
    load_checkpoint(engine, saved([engine], tmp_path / "held", moments=False), 0, 1, reads=True)
    kept = {one.name[:23] for one, values in engine.named_state(moments=True) if values.any()}
    assert CUSTOM_OUTER in kept
    assert CUSTOM_INNER not in kept
    load_checkpoint(engine, saved([engine], tmp_path / "version", averages=False), 0, 1, reads=True)
    assert all(one.name.startswith("model.") for one, values in engine.named_state(moments=True) if values.any())


def test_writers_never_share_a_parameters_inner_state_and_the_planned_size_is_that_of_the_state():
    run = custom_replicas("soap", "outer_adam", "a", averaging=AVERAGING)
    engine = run.engines[0]
    inventory = engine.state_inventory(moments=True)
    written = [piece for part in range(7) for piece in part_of(inventory, part, 7)]
    inner = [piece for piece in written if piece.name.startswith(CUSTOM_INNER)]
    assert [piece.name for piece in inner] == [one.name for one in inventory if one.name.startswith(CUSTOM_INNER)]
    assert all(piece.sizes == piece.shape for piece in inner)
    texts = 512 * sum(one.name.startswith((CUSTOM_INNER, CUSTOM_OUTER)) for one in inventory)
    values = sum(piece.elements for piece in written) - texts
    assert checkpoint_values(run.config, engine.spec.stage) == pytest.approx(values, rel=0.001)

"""Engines that take local steps: the outer rule, what replicas have in common, and what a state keeps."""

from __future__ import annotations

import gc
import json
import threading
from dataclasses import replace

import numpy as np
import pytest
import torch

from actors.shards.storage.part_saver import PartSaver, finalize_parts, load_checkpoint
from checkpoint.commit import commit
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import CheckpointId
from checkpoint.format.receipts import StageReceipt
from checkpoint.load import load_manifest
from checkpoint.storage.store import Store
from orchestrator.run.reference.routes import RoundRoutes
from sharding.config import AveragingConfig
from sharding.optimizers.outer import outer_step
from sharding.plan.codec_steps import CodecSteps
from sharding.plan.rounds import Rounds, outer_rule
from tests.sharding.pretrained.models import model_config, save_model
from tests.sharding.support.engines import state_bytes
from tests.sharding.support.pipeline import MODEL, samples
from tests.sharding.support.replicas import ALONE, AVERAGING, ROUNDS, UNEVEN, Replicas, inner

pytestmark = pytest.mark.usefixtures("one_rank")


def test_rounds_grow_and_end_at_a_calibration_and_at_the_last_step():
    def lengths(growth, steps, *calibrating):
        rounds = Rounds(AveragingConfig(interval=4, growth=growth), steps, CodecSteps(calibrating))
        return [len(one) for one in rounds.starting_at(0)]

    assert lengths(0.5, 17) == [1, 1, 2, 3, 4, 4, 2]
    assert lengths(0.5, 8, 0, 1) == [1, 1, 1, 1, 2, 2]
    assert lengths(0, 12, 6, 7) == [4, 2, 1, 1, 4]
    assert Rounds(AveragingConfig(interval=4), 9).length(9) == 1


def test_the_outer_step_is_that_of_torchs_sgd_with_nesterov_momentum():
    generator = torch.Generator().manual_seed(0)
    ours, velocity = torch.randn(70_000, generator=generator), torch.zeros(70_000)
    theirs = torch.nn.Parameter(ours.double())
    sgd = torch.optim.SGD([theirs], lr=0.7, momentum=0.6, nesterov=True)
    for _ in range(10):
        difference = torch.randn(70_000, generator=generator) / 100
        outer_step(ours, velocity, difference, *outer_rule(AVERAGING, AVERAGING.interval))
        theirs.grad = difference.double()
        sgd.step()
    assert (ours - theirs).abs().max() < 1e-6 * theirs.abs().max()
    assert outer_rule(AVERAGING, 1) == (1, 0)


@pytest.mark.parametrize(
    ("optimizer", "local"),
    [("adamw", {"zero_stage": 0}), ("muon", {"zero_stage": 1}), ("sgd", {"zero_stage": 2, "offload": "cpu"})],
)
@pytest.mark.slow
def test_replicas_are_equal_after_a_round_and_equal_the_reference(optimizer, local):
    replicas = Replicas(inner(optimizer), **local).train()
    assert [len(hashes) for hashes in replicas.hashes()] == [1, 1]
    assert replicas.error() < 1e-5


@pytest.mark.slow
def test_only_adapters_take_local_steps(tmp_path):
    model = model_config(save_model(tmp_path, "smollm2"), lora_rank=2)
    replicas = Replicas(inner("adamw"), model=model).train()
    assert replicas.error() < 1e-5
    assert all("lora" in one.name for one in replicas.engines[0].state_inventory())


@pytest.mark.slow
def test_bf16_takes_its_steps_in_fp32():
    config = replace(inner("adamw"), lr=1e-5)  # far below what bf16 can add to a weight
    replicas = Replicas(config, model=replace(MODEL, dtype="bf16")).train()
    norm = dict(replicas.engines[-1].full_parameters())["norm.weight"]
    assert 1e-5 < (norm - 1).abs().max() < 1e-3
    assert replicas.error() < 1e-3


def test_within_a_round_state_and_hash_are_those_of_its_start_and_a_discard_returns_there():
    replicas = Replicas(inner("adamw")).train(ROUNDS[:2])
    a, b = replicas.stages[0].values()
    state, hashes = state_bytes(a), replicas.hashes()
    replicas.step(4, UNEVEN)
    assert state_bytes(a) == state_bytes(b) == state
    assert replicas.hashes() == hashes
    for dropped, joiner in (stage.values() for stage in replicas.stages):
        dropped.discard()
        joiner.load_named_state(dropped.named_state())
    replicas.step(4, ["aa"])
    replicas.step(4, ["bb"])
    assert a.export_round(4, 1).any()
    assert np.array_equal(a.export_round(4, 1), b.export_round(4, 1)), "dropped work has left a trace"


def test_an_export_can_be_repeated_after_work_that_began_before_an_inner_step():
    replicas = Replicas(inner("sgd"), "a")
    engine, ids = replicas.engines[0], samples(0)[3]
    y = engine.forward((0, 3), ids, True)
    replicas.step(0, ALONE[:3])
    first = engine.export_round(0, 1)
    assert np.array_equal(first, engine.export_round(0, 1))
    assert np.array_equal(first / 2, engine.export_round(0, 2))
    engine.backward((0, 3), y)
    assert len(engine.counted) == 4
    assert not np.allclose(engine.export_round(0, 1), first * 4 / 3), "the late microbatch has its own inner step"


@pytest.mark.slow
def test_a_joiner_without_moments_takes_no_larger_steps_than_the_others():
    config = replace(inner("adamw"), beta2=0.999, eps=1e-8, schedule="constant")
    replicas, late = Replicas(config).train([RoundRoutes(0, [ALONE] * 3), RoundRoutes(3, [ALONE] * 3)]), 5000
    for stage in replicas.stages:
        stage["b"].load_named_state(stage["a"].named_state())
    for step in range(late, late + 3):
        replicas.step(step, ["bb"] * 4)
    moved = np.abs(replicas.stages[0]["b"].export_round(late, 3))
    assert 0 < moved.max() < 3 * config.lr, "with zero moments, the first step alone has 3.16 times the rate"


def saved(engines, folder, **options):
    """Write a checkpoint of one stage, a part from each of its replicas; return where it is."""
    place, receipts = (str(folder), 0, 4), []
    for part, engine in enumerate(engines):
        saver = PartSaver(engine, threading.Lock())
        saver.begin(place, 0, part, len(engines), f"writer-{part}", copy=True, **options)
        receipts.append(saver.wait(0, 4, part))
    stage = StageReceipt.from_json(json.loads(finalize_parts(engine, place, 0, receipts, **options)))
    commit(Store.open(str(folder)), Manifest(CheckpointId(0, 4), "run", 1, (stage,), "", layout={"stages": 1}))
    return place


@pytest.mark.slow
def test_one_replica_resumes_exactly_from_a_checkpoint(tmp_path):
    rounds = [RoundRoutes(first, [ALONE] * 2) for first in (0, 2, 4)]
    run, resumed = Replicas(inner("adamw"), "a").train(rounds[:2]), Replicas(inner("adamw"), "a")
    for number, (old, new) in enumerate(zip(run.engines, resumed.engines, strict=True)):
        load_checkpoint(new, saved([old], tmp_path / str(number)), 0, 1, reads=True)
    assert resumed.train(rounds[2:]).hashes() == run.train(rounds[2:]).hashes()


@pytest.mark.slow
def test_parts_of_a_replica_and_a_spare_resume_with_another_interval_and_back(tmp_path):
    config = replace(inner("adamw"), beta2=0.999)
    run = Replicas(config).train([RoundRoutes(0, [ALONE] * 2), RoundRoutes(2, [ALONE] * 2)])
    exact = Replicas(config, "a", averaging=AveragingConfig()).engines[0]
    load_checkpoint(exact, saved(run.stages[0].values(), tmp_path / "local"), 0, 1, reads=True)
    assert [exact.parameter_hash()] == run.hashes()[0]
    before = {name: values.clone() for name, values in exact.full_parameters()}
    exact.apply(np.full_like(exact.export_gradient(), 1e-3), 1.0, 2)
    last, values = list(exact.full_parameters())[-1]
    assert (before[last] - values).abs().max() < 0.35 * config.lr, "zero moments would give 0.55 times the rate"
    load_checkpoint(run.engines[0], saved([exact], tmp_path / "exact"), 0, 1, reads=True)
    assert run.engines[0].parameter_hash() == exact.parameter_hash()


def test_a_finished_version_has_a_third_of_the_bytes_and_trains_on_like_a_new_adamw_of_torch(tmp_path):
    config = inner("adamw")
    old, new = (Replicas(config, "a", averaging=AveragingConfig()).engines[0] for _ in range(2))
    for step, engine in enumerate((old, old, new)):
        engine.apply(np.full_like(engine.export_gradient(), -5e-3), 1.0, step)
    saved([old], tmp_path / "whole")
    load_checkpoint(new, saved([old], tmp_path / "version", averages=False), 0, 1, reads=True)
    whole, version = (
        load_manifest(Store.open(str(tmp_path / one)), CheckpointId(0, 4)) for one in ("whole", "version")
    )
    assert version.tensor_bytes == pytest.approx(whole.tensor_bytes / 3, rel=0.01)
    assert new.parameter_hash() == old.parameter_hash()

    name, values = max(new.full_parameters(), key=lambda one: one[1].numel())
    theirs = torch.nn.Parameter(values.clone())
    theirs.grad = torch.full_like(theirs, 1e-3)
    torch.optim.AdamW([theirs], config.lr, (config.beta1, config.beta2), config.eps, config.weight_decay).step()
    new.apply(np.full_like(new.export_gradient(), 1e-3), 1.0, 2)
    assert (dict(new.full_parameters())[name] - theirs).abs().max() < 1e-3 * config.lr


def test_local_steps_keep_at_most_8_more_bytes_a_parameter():
    def kept(averaging):
        before = _tensor_bytes()
        replicas = Replicas(inner("adamw"), "a", averaging=averaging)
        if averaging.has_local_steps:
            replicas.train([RoundRoutes(0, [ALONE])])
        for engine in () if averaging.has_local_steps else replicas.engines:
            engine.apply(engine.export_gradient(), 1.0, 0)
        return (_tensor_bytes() - before) / sum(engine.parameters_count for engine in replicas.engines)

    assert 4 < kept(AVERAGING) - kept(AveragingConfig()) <= 8.01


def _tensor_bytes():
    gc.collect()
    storages = (one.untyped_storage() for one in gc.get_objects() if issubclass(type(one), torch.Tensor))
    return sum({one.data_ptr(): one.nbytes() for one in storages}.values())

"""Participants that do not have the pretrained model of their run, in virtual time. The model's files are real."""

from __future__ import annotations

import asyncio
import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

from actors.shards.stage_weights import StageWeights
from actors.shards.storage.frozen_weights import WeightChunks
from actors.steps.recovery.fetcher import MAX_AHEAD
from actors.steps.recovery.transfer_messages import StateChunk, TransferKind, transfer_kind
from actors.steps.recovery.weight_transfer import WeightProvider
from actors.steps.shared import effects
from actors.steps.shared.arrays import digest
from sharding.plan.partition import whole_stage
from sharding.pretrained.files import SINGLE, WeightFiles
from sharding.pretrained.stage_tensors import stage_shapes
from tests.integration.helpers import assert_trained, committed, event_texts, of_stage, spec, voters
from tests.worlds.runtime.numpy_engine import NumpyEngine
from tests.worlds.runtime.world import RuntimeWorld

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def engines(monkeypatch):
    """As in real engines, the parameter hash covers frozen weights, and trained ones are wrong without a source."""
    build, parameter_hash = NumpyEngine.__init__, NumpyEngine.parameter_hash

    def built(engine, one, seed):
        model = one.model
        build(engine, one if model.pretrained else replace(one, train=replace(one.train, seed=99)), seed)
        engine.frozen = ""
        if model.lora_rank:
            engine.frozen = WeightChunks(one, [Path(model.pretrained) / SINGLE]).offer.digest

    monkeypatch.setattr(NumpyEngine, "__init__", built)
    monkeypatch.setattr(NumpyEngine, "parameter_hash", lambda engine: parameter_hash(engine)[:24] + engine.frozen[:8])


class World(RuntimeWorld):
    """A run from a model in fp16, with stages of 12 chunks. Those named in `without` do not have it."""

    def __init__(self, folder, layout, lora_rank=2, without=(), rebalance=False, frozen="model", **train):
        run = spec(len(layout), min(layout), **train)
        model = replace(run.model, intermediate_size=125_000, lora_rank=lora_rank, frozen=frozen)
        rng, shapes = np.random.default_rng(0), stage_shapes(model, whole_stage(model))
        self.tensors = {name: rng.random(shape, np.float32).astype(np.float16) for name, shape in shapes.items()}
        save_file(self.tensors, folder / SINGLE)
        model = replace(model, pretrained=str(folder), pretrained_hash=WeightFiles.of(str(folder), "").pin())
        self.without = {"guest", *without}
        super().__init__(3, layout, replace(run, model=model, layout=replace(run.layout, rebalance=rebalance)))

    def _add(self, name, stage, replica, **changes):
        if name in self.without:
            changes["model"] = replace(self.spec.model, pretrained="")
        return super()._add(name, stage, replica, **changes)

    def joins(self):
        self.until(lambda: "guest" in voters(self), 400, "the guest's vote")

    def assert_kept(self, home):
        """It has the tensors of its stage as the model's file has them, and no others."""
        (path,) = home.folder.glob("states/frozen/*/*")
        kept = load_file(path)
        assert kept.keys() == stage_shapes(self.spec.model, home.runtime.spec.stage).keys()
        assert all(one.dtype == np.float16 and np.array_equal(one, self.tensors[name]) for name, one in kept.items())
        return path


def sends_chunk(effect):
    return (
        isinstance(effect, effects.Send)
        and isinstance(effect.message, StateChunk)
        and transfer_kind(effect.message) is TransferKind.WEIGHTS
    )


def test_a_guest_fetches_its_stage_while_a_provider_dies_and_keeps_it_until_it_is_damaged(tmp_path):
    with World(tmp_path, [3, 3], steps=24) as world:
        senders = []

        def watch(home, effect):
            if sends_chunk(effect):
                senders.append(home.name)
                if len(senders) == 6:
                    world.crash(home, machine=True)

        world.watch = watch
        committed(world, 2)
        guest = world.arrive("guest")
        world.joins()
        path, sent = world.assert_kept(guest), len(senders)
        assert len(set(senders)) == 3
        assert "guest asks replicas for the weights of stage" in event_texts(world, "weights")[0]

        def is_back():
            return guest.participant is not None and guest.participant.context.ready

        guest.inside(guest.shards.die)
        committed(world, len(world.invariants.steps) + 2)
        for damage in (b"", b"wrong"):
            world.crash(guest)
            with path.open("r+b") as file:
                file.seek(100_000)
                file.write(damage)
            world.restart(guest)
            world.until(is_back, 200, "the guest's parameters")
            assert (len(senders) > sent) == bool(damage)
        world.assert_kept(guest)
        world.settle(900)
        assert_trained(world)


def test_a_guest_fetches_the_quantised_weights_and_not_the_original_ones(tmp_path):
    with World(tmp_path, [2, 2], frozen="nf4", steps=12) as world:
        committed(world, 2)
        guest = world.arrive("guest")
        world.joins()
        (path,) = guest.folder.glob("states/frozen/*/*")
        original = sum(world.tensors[name].nbytes for name in stage_shapes(world.spec.model, guest.runtime.spec.stage))
        assert path.stat().st_size < 0.29 * original
        world.settle(900)
        assert_trained(world)


class Forged:
    """Other weights, with their own hashes or with those of the true ones."""

    def __init__(self, true, *, consistent):
        self._true, self.hashes = true, true.hashes
        if consistent:
            self.hashes = tuple(digest(self.read(chunk)) for chunk in range(len(true.hashes)))

    def read(self, chunk):
        return np.zeros_like(self._true.read(chunk))


@pytest.mark.parametrize("consistent", [False, True])
def test_wrong_weights_are_dropped_before_the_guest_works(tmp_path, monkeypatch, consistent):
    opened, first = WeightProvider.opened, []

    def lie(provider, event):
        """The first to be asked lies, and the other answers later."""
        if not first:
            first.append(provider._context.me.name)
            opened(provider, replace(event, chunks=Forged(event.chunks, consistent=consistent)))
        elif world.named("guest").shards is None and consistent:
            provider._asked.clear()
        else:
            opened(provider, event)

    monkeypatch.setattr(WeightProvider, "opened", lie)
    with World(tmp_path, [2, 2], steps=30) as world:
        holds = world.invariants.holds  # it would report the guest's wrong hash
        world.invariants.holds = lambda one, engine: engine.spec.name == "guest" or holds(one, engine)
        committed(world, 2)
        guest = world.arrive("guest")
        world.joins()
        world.assert_kept(guest)
        why = "they differ from those of other replicas" if consistent else "does not have its hash"
        (dropped,) = [text for text in event_texts(world, "damaged") if "frozen weights" in text]
        assert f"drops frozen weights from {first[0]}," in dropped and why in dropped
        world.settle(900)
        assert_trained(world)


def test_chunks_that_a_silent_provider_owes_come_from_the_other(tmp_path, monkeypatch):
    answer, silent = WeightProvider.on_chunk_request, ("s0r0", "s1r0")
    monkeypatch.setattr(
        WeightProvider, "on_chunk_request", lambda one, *asked: one._context.me.name in silent or answer(one, *asked)
    )
    with World(tmp_path, [2, 2], steps=100) as world:
        committed(world, 1)
        guest = world.arrive("guest")
        world.joins()
        world.assert_kept(guest)
        assert any("guest gets no frozen weights from" in text for text in event_texts(world, "weights"))


def test_fetched_weights_are_passed_on_and_a_fetch_may_outlast_many_steps(tmp_path, monkeypatch):
    with World(tmp_path, [2, 2], without=("s0r1", "s1r1"), steps=60) as world:
        committed(world, 4)
        for name in ("s0r0", "s1r0"):
            world.named(name).inside(world.named(name).runtime.leave, "it is needed")
        world.until(lambda: voters(world) == {"s0r1", "s1r1"}, 200, "two leaves")
        execute = StageWeights.execute

        async def slowly(weights, effect):
            await asyncio.sleep(25)
            await execute(weights, effect)

        monkeypatch.setattr(StageWeights, "execute", slowly)
        before, guest = len(world.invariants.steps), world.arrive("guest")
        world.joins()
        world.assert_kept(guest)
        assert len(world.invariants.steps) > before + MAX_AHEAD
        assert any("% of the frozen weights of its stage, 3.0 MB" in text for text in event_texts(world, "weights"))
        world.settle(900)
        assert_trained(world)


@pytest.mark.parametrize("lora_rank", [0, 2])
def test_a_replica_moves_without_the_source_and_keeps_only_its_new_stage(tmp_path, lora_rank):
    with World(tmp_path, [2, 2], lora_rank, rebalance=True, steps=16) as world:
        world.speeds |= {"s1r0": 0.1, "s1r1": 0.1}
        committed(world, 1)
        for home in of_stage(world, 0):
            home.runtime.spec = replace(home.runtime.spec, model=replace(world.spec.model, pretrained=""))
        world.settle(900)
        assert_trained(world)
        moved = [home for home in of_stage(world, 1) if home.name.startswith("s0")]
        assert moved and {home.name for home in moved} <= voters(world)
        for home in moved if lora_rank else ():
            world.assert_kept(home)
        assert bool(event_texts(world, "weights")) == bool(lora_rank)


def test_without_any_provider_a_participant_says_what_it_waits_for_until_the_source_is_back(tmp_path):
    (source := tmp_path / "model").mkdir()
    with World(source, [2, 1], steps=8) as world:
        committed(world, 2)
        last = world.named("s1r0")
        world.crash(last)
        shutil.move(source, tmp_path / "away")
        world.restart(last)
        world.until(lambda: any("s1r0 waits for a replica" in text for text in event_texts(world, "weights")), 100)
        shutil.move(tmp_path / "away", source)
        world.settle(900)
        assert_trained(world)


@pytest.mark.parametrize("lora_rank", [0, 2])
def test_a_run_fails_at_its_start_if_no_replica_of_a_stage_has_the_model(tmp_path, lora_rank):
    with World(tmp_path, [2, 2], lora_rank, without=("s1r0", "s1r1")) as world:
        world.may_end = True
        failures = lambda: [home.runtime.failure for home in world.up() if home.runtime and home.runtime.failure]  # noqa: E731
        world.until(failures, 100, "the failure")
        assert "This machine does not have the model" in failures()[0]
        assert not world.invariants.steps


def test_full_fine_tuning_a_guest_joins_before_the_first_commit_and_returns_to_it_alone(tmp_path):
    with World(tmp_path, [2, 2], 0, steps=12, local_snapshot_interval=100) as world:
        world.until(lambda: all(home.participant and home.participant.started for home in world.up()), 60)
        for home in world.up():
            home.shards.pause(15)
        guest = world.arrive("guest")
        world.until(lambda: guest.participant and guest.participant.context.rollback_candidates == (0,), 100)
        world.joins()
        committed(world, 3)
        for home in of_stage(world, guest.participant.stage):
            if home is not guest:
                home.inside(home.runtime.leave, "it is needed")
        world.until(lambda: len(voters(world)) == 3, 100, "two leaves")
        guest.inside(guest.shards.die)
        world.settle(900)
        assert guest.participant.context.decision.rollbacks[0][1] == 0
        assert_trained(world)

"""Checkpoints of whole participants: written during kills, verified byte by byte, and resumed on other layouts."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from actors.interface.spec import ParticipantSpec
from checkpoint.catalog import CheckpointState, catalog, newest_good
from checkpoint.config import CheckpointConfig
from checkpoint.storage.store import Store
from sharding.config import ModelConfig
from tests.effort import some_seeds
from tests.integration.helpers import assert_trained, committed, spec
from tests.worlds.runtime.world import RuntimeWorld
from tests.worlds.trace import Trace

LAYERS = ModelConfig("", vocab_size=11, hidden_size=4, num_layers=4, num_heads=1, num_kv_heads=1, intermediate_size=4)
"""Four layers, for one to four stages."""


def run_of(stages: int, replicas: int, steps: int, checkpoint: CheckpointConfig) -> ParticipantSpec:
    """A run of the same model on a layout."""
    return replace(spec(stages, replicas, checkpoint, steps=steps, validate_every=0), model=LAYERS)


def good(folder: Path) -> list[str]:
    """Names of the complete checkpoints, verified byte by byte; the newest first."""
    return [one.id.folder for one in catalog(Store.open(str(folder)), deep=True) if one.state is CheckpointState.GOOD]


@pytest.mark.slow
@pytest.mark.parametrize("seed", some_seeds(3))
def test_kills_during_checkpoints_leave_no_incomplete_ones(tmp_path: Path, seed: int) -> None:
    """During each of three checkpoints another participant dies before its files are complete."""
    run = run_of(2, 2, 14, CheckpointConfig(url=str(tmp_path), interval=3, keep_last=9))
    with RuntimeWorld(seed, [2, 2], run, trace=Trace()) as world:
        for commit, name in ((3, "s0r0"), (6, "s1r1"), (9, "s0r1")):
            folder = f"*c{commit:010}/*/*"
            world.until(lambda folder=folder: any(tmp_path.glob(folder)), 200, "its first file")
            world.crash(world.named(name))
            world.kernel.after(2.0, world.restart, world.named(name))
        world.settle(900)
        assert_trained(world)
    assert "t0000-c0000000014" in good(tmp_path), "the last commit is always written"
    found = catalog(Store.open(str(tmp_path)), deep=True)
    assert {one.state for one in found} <= {CheckpointState.GOOD, CheckpointState.UNFINISHED}
    assert len(good(tmp_path)) >= 3


@pytest.mark.slow
@pytest.mark.parametrize(
    "layouts", [[(2, 2), (4, 1), (1, 2)], [(4, 2), (2, 1), (3, 2)]], ids=["2x2 to 4x1 to 1x2", "4x2 to 2x1 to 3x2"]
)
def test_a_run_resumed_on_other_layouts_equals_one_long_run(tmp_path: Path, layouts: list[tuple[int, int]]) -> None:
    """Each world resumes from the checkpoint of the one before, with the parameters and momenta of one long run."""
    for number, (stages, replicas) in enumerate(layouts):
        settings = CheckpointConfig(url=str(tmp_path), interval=2, keep_last=20, first_timeline=number)
        if number:
            found, _ = newest_good(Store.open(str(tmp_path)))
            assert found.id.commit == 4 * number
            taken = {"resume_timeline": found.id.timeline, "resume_commit": found.id.commit}
            settings = replace(settings, resume=str(tmp_path), **taken)
        steps = 4 * (number + 1)
        with RuntimeWorld(number, [replicas] * stages, run_of(stages, replicas, steps, settings)) as world:
            world.settle(600)
            wanted = list(range(4 * number, steps + 1))
            assert sorted(world.invariants.steps) == wanted, "each step once"
            losses = [world.invariants.steps[step].loss for step in wanted[:-1]]
            assert losses == pytest.approx(world.reference.losses[4 * number :], rel=1e-5)
            for home in world.up():
                assert home.shards is not None and home.shards.engine.commit == steps


@pytest.mark.slow
def test_a_run_whose_participants_all_die_resumes_from_its_newest_complete_checkpoint(tmp_path: Path) -> None:
    """All processes and disks are lost while the second checkpoint is written."""
    run = run_of(2, 1, 12, CheckpointConfig(url=str(tmp_path), interval=3))
    with RuntimeWorld(7, [1, 1], run) as world:
        world.until(lambda: any(tmp_path.glob("*c0000000006/*/*")), 200, "the second checkpoint's first file")
    newest, _ = newest_good(Store.open(str(tmp_path)))
    assert newest.id.commit in (3, 6)
    settings = CheckpointConfig(url=str(tmp_path), interval=3, resume=str(tmp_path), first_timeline=1)
    settings = replace(settings, resume_timeline=newest.id.timeline, resume_commit=newest.id.commit)
    with RuntimeWorld(8, [2, 2], run_of(2, 2, 12, settings)) as world:
        committed(world, 2)
        assert min(world.invariants.steps) == newest.id.commit
        world.settle(600)
    assert good(tmp_path)[0] == "t0001-c0000000012"


@pytest.mark.filterwarnings("ignore:.* encountered:RuntimeWarning")
def test_a_checkpoint_with_diverged_parameters_ends_a_run_that_resumes_from_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its files are good, but no step can be trained. The driver hears which one it is, and takes the one before."""
    settings = CheckpointConfig(url=str(tmp_path), interval=1)
    run = run_of(2, 1, 8, settings)
    with RuntimeWorld(3, [1, 1], replace(run, optimizer=replace(run.optimizer, lr=1e30, warmup_steps=0))) as world:
        world.may_end = True
        world.until(lambda: all(home.runtime and home.runtime.failure for home in world.up()), 600, "the end")
    newest, _ = newest_good(Store.open(str(tmp_path)))
    taken = {"resume_timeline": newest.id.timeline, "resume_commit": newest.id.commit, "first_timeline": 1}
    with RuntimeWorld(4, [1, 1], run_of(2, 1, 8, replace(settings, resume=str(tmp_path), **taken))) as world:
        world.may_end = True
        monkeypatch.setattr(world.invariants, "holds", lambda *_: None)  # they are far from those of the reference
        world.until(lambda: all(home.runtime and home.runtime.failure for home in world.up()), 600, "the end")
        for home in world.up():
            assert home.runtime is not None
            assert home.runtime.log.damaged_checkpoint == (newest.id.timeline, newest.id.commit)
            assert f"the checkpoint of commit {newest.id.commit} have diverged" in home.runtime.failure

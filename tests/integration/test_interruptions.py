"""An interruption changes nothing that the user did not change.

One training has two spikes, and a validation loss that falls and then rises. Each seed cuts it at drawn steps by drawn
means. Its samples, validations, best checkpoint, usual loss and kept checkpoints must be those of the unbroken run.
"""

from __future__ import annotations

import random
import shutil
from dataclasses import dataclass, field, replace
from pathlib import Path

import numpy as np
import pytest

from checkpoint.catalog import checkpoint_ids, newest_good
from checkpoint.config import CheckpointConfig
from checkpoint.format.names import CheckpointId
from checkpoint.storage.store import Store
from orchestrator.data.samples.corpus_tokens import CorpusTokens
from sharding.plan.steering import Change
from tessera import Callback, StopRun
from tessera.testing import simulate
from tests.effort import by_effort
from tests.integration.helpers import spec
from tests.integration.test_club_steering import LabsWorld
from tests.worlds.runtime.numpy_model import reference
from tests.worlds.runtime.world import RuntimeWorld
from tests.worlds.strangers.tokens import OpenNumberedTokens

pytestmark = pytest.mark.slow

STEPS = 36
INTERVAL = 4
BATCH = 8
GARBAGE = (23, 27)
"""These batches spike. The run goes back to its checkpoint of step 20, and meets the second one three steps later."""
SETTINGS = {
    "model": {"hidden_size": 16, "num_layers": 2, "num_heads": 2, "num_kv_heads": 1, "intermediate_size": 16},
    "layout": {"stages": 2, "replicas": 1, "max_model_share": 1},
    "codec": {"name": "dense"},
    "optimizer": {"lr": 0.02, "warmup_steps": 2, "schedule": "constant"},
    "train": {
        **{"steps": STEPS, "seq_len": 16, "num_microbatches": 2, "microbatch_size": 4, "max_spike_rollbacks": 3},
        **{"validate_every": INTERVAL, "validation_microbatches": 3, "keep_best": True, "local_snapshot_interval": 2},
    },
    "checkpoint": {"interval": INTERVAL, "keep_last": 2},
}


@dataclass
class Training(Callback):
    """The starts of one training, and what they have reported of each step."""

    folder: Path
    settings: dict = field(default_factory=dict)
    losses: dict = field(default_factory=dict)
    validations: dict = field(default_factory=dict)
    written: list = field(default_factory=list)
    stop_at: int = 0

    @property
    def store(self) -> Store:
        return Store.open(str(self.folder / "store"))

    def on_step(self, step):
        self.losses[step.number] = step.loss
        if step.validation_loss is not None:
            self.validations[step.number] = step.validation_loss
        if step.number == self.stop_at:
            raise StopRun

    def on_event(self, event):
        if "tensor_bytes" in event.data:
            self.written.append(CheckpointId.parse(event.data["folder"]).commit)

    def start(self, stop_at=0, faults=(), seed=0):
        self.stop_at = stop_at
        corpus = self.folder.parent
        places = {
            "data.source": str(corpus / "train.txt"),
            "data.validation": str(corpus / "validation.txt"),
            "data.cache": str(corpus / "cache"),
            "checkpoint.url": str(self.folder / "store"),
            "telemetry.output": str(self.folder / "outputs"),
        }
        return simulate(SETTINGS, places | self.settings, faults=faults, seed=seed, callbacks=[self])

    def lose_last_checkpoint(self):
        """As if the job had been killed instead of stopped."""
        if (newest := checkpoint_ids(self.store)[0]).commit % INTERVAL:
            shutil.rmtree(self.store.local_path(newest.folder))
            self.written.remove(newest.commit)


@pytest.fixture(scope="module")
def unbroken(tmp_path_factory):
    corpus = tmp_path_factory.mktemp("interruptions")
    rng = random.Random(0)
    for name, words in (("train", ["red", "green", "blue"]), ("validation", ["greed", "bled", "rub", "burden"])):
        (corpus / f"{name}.txt").write_text(" ".join(rng.choice(words) for _ in range(3000)))
    clean = CorpusTokens.train_sample

    def sample(tokens, number):
        return (
            np.random.default_rng(number).integers(128, 256, 17)
            if number // BATCH in GARBAGE
            else clean(tokens, number)
        )

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(CorpusTokens, "train_sample", sample)
        patch.setenv("XDG_STATE_HOME", str(corpus / "state"))
        training = Training(corpus / "unbroken")
        training.start()
        yield training


def assert_equal(cut: Training, unbroken: Training):
    assert cut.losses == pytest.approx(unbroken.losses, rel=1e-3)
    assert cut.validations == pytest.approx(unbroken.validations, rel=1e-3)
    last, expected = (newest_good(one.store)[0] for one in (cut, unbroken))
    assert last.data_position == expected.data_position
    assert last.recent_losses == pytest.approx(expected.recent_losses, rel=1e-3)
    assert (last.best.commit, last.best.kept_commit) == (expected.best.commit, expected.best.kept_commit)
    assert last.best.checkpoint in checkpoint_ids(cut.store)
    # A checkpoint whose only writer dies is never complete, and the one before it stays in its place.
    assert kept(cut) == [kept(unbroken)[0], cut.written[-2], STEPS]


def kept(training: Training) -> list[int]:
    whole = (id for id in checkpoint_ids(training.store) if training.store.exists(id.manifest))
    return sorted(id.commit for id in whole)


def test_the_unbroken_run_skips_both_spikes_and_keeps_an_early_best_checkpoint(unbroken):
    last, _ = newest_good(unbroken.store)
    assert last.data_position["samples"] == (STEPS + 4 + 3) * BATCH
    assert last.recent_losses == pytest.approx([unbroken.losses[number] for number in range(21, 37)], rel=1e-6)
    best = min(unbroken.validations, key=unbroken.validations.get) - 1
    assert 0 < best < 20 and kept(unbroken) == [best, 32, 36]


@pytest.mark.parametrize("seed", range(by_effort(quick=1, usual=4, long=100)))
def test_a_run_that_is_cut_at_drawn_steps_by_drawn_means_equals_the_unbroken_one(unbroken, seed):
    rng = random.Random(seed)
    training = Training(unbroken.folder.with_name(f"seed-{seed}"))
    begun = 0
    for number, stop_at in enumerate([*sorted(rng.sample(range(5, 30, 4), 3)), 0]):
        stop_at += rng.randrange(2) if stop_at else 0
        # A death there may delay a checkpoint, or add one. A spike then rightly goes back to another step.
        steps = [step for step in range(begun + 2, stop_at or STEPS - 2) if not 17 <= step < 24]
        victim = rng.choice(["leader", "stage-0/0", "stage-1/0"])
        faults = [f"kill {victim} at step {rng.choice(steps)}"] if steps and rng.random() < 0.7 else []
        training.start(stop_at, faults, seed)
        begun = checkpoint_ids(training.store)[0].commit
        # A last checkpoint between step 20 and a spike would rightly be the one to go back to.
        if 20 < begun < 24 or rng.random() < 0.3:
            training.lose_last_checkpoint()
        size = rng.choice([1, 2, 4, 8])
        means = [
            {"run_id": f"job-{number}"},
            {"train.microbatch_size": size, "train.num_microbatches": BATCH // size},
            {"layout.replicas": rng.choice([1, 2])},
        ]
        training.settings["checkpoint.resume"] = training.store.local_path("")
        for changed in rng.sample(means, rng.randrange(4)):
            training.settings |= changed
    assert_equal(training, unbroken)


@pytest.mark.parametrize("victim", ["stage-0/0", "stage-1/0"])
def test_a_spike_right_after_a_killed_stage_is_not_committed(unbroken, victim):
    training = Training(unbroken.folder.with_name(victim.replace("/", "-")))
    training.start(faults=[f"kill {victim} at step 22"])
    assert_equal(training, unbroken)


def test_the_same_line_continues_after_a_resume_with_other_microbatches(unbroken):
    """Its twelve samples of validation fill one and a half microbatches of eight."""
    training = Training(unbroken.folder.with_name("same-line"))
    training.start(stop_at=9)
    shape = {"train.microbatch_size": 8, "train.num_microbatches": 1}
    training.settings = {"run_id": "second", "checkpoint.resume": training.store.local_path(""), **shape}
    training.start(stop_at=17)
    training.settings = {"run_id": "third", **shape}
    assert training.start().steps[0].number > 17
    assert_equal(training, unbroken)


def test_a_sealed_training_keeps_as_few_checkpoints_under_three_run_ids(unbroken):
    training = Training(unbroken.folder.with_name("sealed"), {"checkpoint.trustees": ["owner"]})
    for number, stop_at in enumerate([9, 18, 0]):
        training.start(stop_at)
        training.settings |= {"run_id": f"job-{number}"}
    assert_equal(training, unbroken)


# --- clubs, whose members keep the checkpoints


def club_state(world: LabsWorld) -> tuple:
    world.until(lambda: world.liveness.finished, 3000, "the end of the run")
    newest, *_ = found = world.checkpoints()
    best = newest.best.checkpoint
    assert best in [manifest.id for manifest in found]
    losses = [round(loss, 3) for loss in newest.recent_losses]
    return (
        world.newest.changes,
        newest.data_position,
        best.commit,
        losses,
        [manifest.id.commit for manifest in found][:2],
    )


def labs_world() -> LabsWorld:
    settings = {"steps": 30, "validate_every": 6, "keep_best": True, "local_snapshot_interval": 2}
    return LabsWorld(range(22 * 4, 23 * 4), num_microbatches=4, max_spike_rollbacks=1, **settings)


@pytest.fixture(scope="module")
def unbroken_club():
    with labs_world() as world:
        state = club_state(world)
    assert state[0] == (Change(18, skipped=5 * 4),)
    return state


@pytest.mark.parametrize("seed", range(by_effort(quick=1, usual=3, long=40)))
def test_a_club_whose_jobs_are_requeued_or_killed_equals_the_unbroken_one(unbroken_club, seed):
    rng = random.Random(seed)
    with labs_world() as world:
        for step in (rng.randrange(3, 11), rng.randrange(13, 16), rng.randrange(25, 28)):
            world.until(lambda step=step: world.step >= step, 900)
            homes = rng.sample(list(world.homes.values()), rng.choice([1, 3, 3]))
            if rng.random() < 0.5:
                world.shut_down(*homes)
            for home in homes:
                world.crash(home, machine=True)
            for home in homes:
                world.switch_on(home)
        assert club_state(world) == unbroken_club


def test_a_spike_right_after_all_jobs_were_requeued_is_not_committed():
    with labs_world() as world:
        world.until(lambda: world.step >= 20, 900)
        world.shut_down(*world.homes.values())
        assert world.step <= 22 and not world.newest.changes
        for home in world.homes.values():
            world.switch_on(home)
        (skip,) = club_state(world)[0]
        assert skip.step * 4 + skip.skipped == 23 * 4, "it goes on with the batch after the spike"


def test_a_second_spike_is_found_right_after_a_rollback_by_most_of_a_long_interval(tmp_path):
    run = spec(2, 1, CheckpointConfig(str(tmp_path), interval=100), steps=200, num_microbatches=2)
    run = replace(run, train=replace(run.train, max_spike_rollbacks=2, microbatch_size=1, validate_every=0))
    run = replace(run, optimizer=replace(run.optimizer, lr=0.02, momentum=0.5))
    opener = OpenNumberedTokens(run, range(2 * 190, 2 * 192))
    with RuntimeWorld(0, [1, 1], run, compute_s=0.05, training=reference(run, opener()), tokens=opener) as world:
        world.invariants.steered = lambda changes: reference(
            run, opener.steered(opener(), run.steering.after(changes)), changes
        )
        home = world.named("s0r0")
        world.until(lambda: home.participant and len(home.participant.context.decision.rollbacks) == 2, 3000)
        decision = home.participant.context.decision
    assert decision.rollbacks == ((190, 100), (100, 100))

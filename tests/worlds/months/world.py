"""Plays a story in the joint world."""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

from actors.interface.spec import ParticipantSpec, step_setup
from actors.interface.status import RunPhase
from actors.run_events.checks import WorkDisputed
from actors.steps.shared import effects
from actors.steps.shared.setup import StepSetup
from checkpoint.catalog import checkpoint_ids
from checkpoint.sealing.admissions import spans_of
from checkpoint.sealing.format.charter import machine_code
from checkpoint.sealing.format.keys import PrivateKey
from checkpoint.sealing.migrations.approvals import Approval
from checkpoint.storage.store import Store
from orchestrator.testing.faults import WorldFault
from orchestrator.testing.home import Home
from orchestrator.testing.stub_crypto import StubCrypto
from orchestrator.testing.world import SHM
from sharding.plan.layer_shares import LayerShares
from tests.worlds.months.clients import Clients
from tests.worlds.months.disks import failing_disks
from tests.worlds.months.sealing import repeatable_sealing
from tests.worlds.months.story import LAST_STEP, Feature, Incident, Story, Trouble
from tests.worlds.runtime.club import ClubWorld
from tests.worlds.runtime.faults import begin
from tests.worlds.runtime.frozen_model import write_frozen
from tests.worlds.trace import Trace, Violation

COMPUTE_S = 0.5
SPEEDUP = 40.0
STALL_S = 300.0
"""Without a fault, the next step has to follow within this time."""
APPROVE_S = 10.0
"""The time that a trustee takes to approve a newcomer."""
KILL_S = 90.0
"""A shutdown kills the processes that have not ended after this time."""
NEWCOMER = "new"
MAX_UNFINISHED = 4
"""With more checkpoints that lack a manifest, a small store would be full for good."""
NIGHT_S = 36_000.0


class Stalled(Violation):
    """All faults have ended, but the training does not go on."""


class ModelLost(Violation):
    """The members cannot open a version that they have finished."""


class Convicted(Violation):
    """A member was removed for wrong work or a lie, although all are honest."""


class MonthsWorld(ClubWorld):
    """Only one may be open at a time, since it replaces calls to the disk and the source of keys."""

    def __init__(self, story: Story) -> None:
        self.story = story
        self._waiting = list(story.incidents)
        self.met: set[str] = {story.config, *story.features} - {Feature.SERVING}
        """The features and troubles that have really occurred."""
        self._full = set[str]()
        self._cut_off = set[str]()
        self._quiet_at = 0.0
        self._off_until: dict[str, float] = {}
        with ExitStack() as stack:
            bucket = stack.enter_context(tempfile.TemporaryDirectory(".checkpoints", dir=SHM if SHM.is_dir() else None))
            stack.enter_context(repeatable_sealing(story.seed))
            stack.enter_context(failing_disks(self._full, self._cut_off))
            stack.enter_context(patch("actors.shards.supervisor.log.error", self._shards_failed))
            stack.enter_context(patch("actors.participant.runtime.step_setup", self._step_setup))
            spec = story.spec(bucket)
            self.pretrained = ""
            if Feature.FROZEN in story.features:
                self.pretrained = stack.enter_context(tempfile.TemporaryDirectory())
                spec = replace(spec, model=write_frozen(spec.model, Path(self.pretrained)))
            super().__init__(story.seed, story.layout, spec, compute_s=COMPUTE_S, trace=Trace())
            self._replaced = stack.pop_all()
        self.founders = list(self.homes.values())
        self.signatures = StubCrypto(self._secrets, "")
        self.watch = self._note
        self.clients = Clients(self)
        if Feature.SPEEDS in story.features:
            self.speeds[self.founders[-1].name] = SPEEDUP
        if Feature.SERVING in story.features:
            self.clients.start()

    def _add(self, name: str, stage: int, replica: int, **changes: Any) -> Home:
        model = replace(self.spec.model, pretrained="" if replica else self.pretrained)
        return super()._add(name, stage, replica, model=model, **changes)

    def _step_setup(self, spec: ParticipantSpec) -> StepSetup:
        """A committee would else take ten homes, and packed work a round of thousands of microbatches."""
        setup = step_setup(spec)
        if Feature.COMMITTEE in self.story.features:
            setup = replace(setup, committee_size=3)
        return replace(setup, plain_work_bytes=0) if Feature.PACKED_ROUNDS in self.story.features else setup

    def close(self) -> None:
        """Also restore what was replaced."""
        super().close()
        self._replaced.close()

    def crash(self, home: Home, *, machine: bool = False) -> None:
        """Also tell the invariants of votes that a full disk has refused."""
        if home.runtime is not None and home.runtime._storage.stale:
            self.invariants.not_saved(home.peer)
        super().crash(home, machine=machine)

    @property
    def survivors(self) -> list[Home]:
        """The homes that still have their disks."""
        return [home for home in self.homes.values() if home.folder.exists()]

    @property
    def trustee_keys(self) -> list[PrivateKey]:
        """The keys that were not lost with a disk."""
        return [self._people[home.peer].key.key for home in self.survivors if home.peer in self._people]

    def train(self) -> None:
        """Let the story happen, until a decision ends the training. Raises Violation."""
        assert self.trace is not None
        step = 0
        advanced_at = 0.0
        looked_at = 0
        while not (self.newest and self.newest.finished):
            self.kernel.run(self.now + 0.5)
            self._repeat_commands()
            if self.now < self._quiet_at:
                self.liveness.disturbed_at = advanced_at = self.now
                step = self.step
            if any(home.participant and home.participant.paused for home in self.up()):
                self.liveness.disturbed_at = self.now  # votes cannot change meanwhile; `STALL_S` bounds the pause
            if self.newest and (self.newest.convicted or self.newest.liars_removed):
                raise Convicted(self.seed, "an honest member was removed for good", self.trace)
            self.check()
            self.clients.check(STALL_S)
            if self.clients.have_an_answer:
                self.met.add(Feature.SERVING)
            if self.step > step:
                step = self.step
                advanced_at = self.now
            if self.step != looked_at:
                looked_at = self.step
                self._check_unfinished()
            if self.now - advanced_at > STALL_S:
                raise Stalled(self.seed, f"nothing follows commit {self.step} within {STALL_S:.0f} s", self.trace)

    def _check_unfinished(self) -> None:
        """A checkpoint is finished if any home has its manifest. One whose disk is full cannot take that yet."""
        stores = [Store.open(url)] if (url := self.spec.checkpoint.url) else list(map(self.store, self.up()))
        for store in stores:
            unfinished = [id for id in checkpoint_ids(store) if not any(one.exists(id.manifest) for one in stores)]
            if len(unfinished) > MAX_UNFINISHED:
                raise self.violation("unfinished checkpoints fill a store")

    def _note(self, home: Home, effect: effects.Effect) -> None:
        if isinstance(effect, effects.Notify):
            self.say(home, effect.event)
            if isinstance(effect.event, WorkDisputed):
                self.problems.append(f"honest work is disputed: {effect.event.sentence}")
        assert home.participant is not None
        for incident in [one for one in self._waiting if one.step <= home.participant.step]:
            self._waiting.remove(incident)
            is_single = incident.trouble in (Trouble.STOP, Trouble.WIPED_DISK)
            for turn, number in enumerate(incident.homes[: 1 if is_single else None]):
                self._later(incident.delay_s + turn * incident.apart_s, partial(self._strike, incident, number))

    def _shards_failed(self, text: str, name: str, error: Exception, **options: object) -> None:
        """A participant survives an exception in its shards, but no fault of a story is a reason for one."""
        self.problems.append(f"the shards of {name} have raised {error!r}")

    def _later(self, seconds: float, action: Callable[[], Any] = lambda: None) -> None:
        """Schedule a part of a fault. No progress is expected until then."""
        self._quiet_at = max(self._quiet_at, self.now + seconds)
        self.kernel.after(seconds, action)

    def _repeat_commands(self) -> None:
        """Do what people do: switch off a machine whose command has ended, and start it again later."""
        for home in self.survivors:
            if home.up and home.runtime and home.runtime.phase() in (RunPhase.LEFT, RunPhase.STOPPED):
                self.crash(home, machine=True)
            elif home.runtime is None and self.now >= self._off_until.get(home.peer, 0.0):
                self.switch_on(home)

    def _stays_off(self, home: Home, seconds: float) -> None:
        self._off_until[home.peer] = self.now + seconds
        self._later(seconds)

    def _strike(self, incident: Incident, number: int) -> None:
        trouble = incident.trouble
        seconds = incident.seconds
        home = self.founders[0 if trouble is Trouble.STOP else number]
        runtime = home.runtime if home.up else None
        if trouble is Trouble.UPGRADE:
            self.met.add(trouble)
            trouble = Trouble.SHUTDOWN if runtime else Trouble.POWER_CUT
        match trouble:
            case Trouble.SHUTDOWN if runtime:
                home.inside(runtime.leave, "it shuts down")
                self.kernel.after(KILL_S, lambda: self.crash(home, machine=True) if home.runtime is runtime else None)
                self._stays_off(home, seconds)
            case Trouble.POWER_CUT if home.runtime:
                self.crash(home, machine=True)
                self._stays_off(home, seconds)
            case Trouble.SLEEP if runtime:
                self.pause(home, seconds)
                home.clock_off_s += NIGHT_S
            case Trouble.STOP if runtime:
                home.inside(partial(runtime.stop, "the host stops it", save=True))
                for one in self.up():
                    self._stays_off(one, seconds * self.kernel.rng.random())
            case Trouble.FULL_DISK | Trouble.STORE_OUTAGE:
                names = self._full if trouble is Trouble.FULL_DISK else self._cut_off
                names.add(home.name)
                self._later(seconds, partial(names.discard, home.name))
            case Trouble.ABSENT_TRUSTEES:
                self.absent_trustees.add(home.peer)
                self._later(2 * seconds, partial(self.absent_trustees.discard, home.peer))
            case Trouble.WIPED_DISK if len(self.founders) > 2 and self._has_kept_checkpoint():
                self.wipe(home := self.founders[number or 1])  # the host's disk has the authority, and is needed
                assert self.newest is not None
                self._later(seconds, partial(self._take_over, self.newest.assignments[home.peer][-1]))
            case Trouble.PARTITION:
                begin(self, WorldFault(self.now, "partition", (home.name,), seconds))
            case Trouble.LOST_SHARD if runtime:
                begin(self, WorldFault(self.now, "kill-shard", (home.name,), 0.0))
            case _:
                return
        self._later(seconds)
        self.say(home, f"{trouble} at commit {self.step}, for {seconds:.0f} s")
        self.met |= {trouble, LAST_STEP} if self.step >= self.story.steps else {trouble}

    def _take_over(self, stage: int) -> None:
        newcomer = self.arrive(NEWCOMER, mesh=replace(self.spec.mesh, stage=stage))
        if Feature.ADMISSION in self.story.features:
            rules = self.spec.checkpoint
            layers = LayerShares.of(self.spec.model, self.spec.layout).layers([stage])
            approval = Approval(rules.club, machine_code(newcomer.peer), NEWCOMER, "", spans_of(layers))
            for home in self.founders[1:]:
                self._later(APPROVE_S, partial(self._approve, home, approval))

    def _approve(self, home: Home, approval: Approval) -> None:
        if home in self.survivors:
            approval.post(self.store(home), self.spec.checkpoint.training, self._people[home.peer].key.key)

    def _has_kept_checkpoint(self) -> bool:
        return any(home.participant.context.saved.manifests for home in self.up() if home.participant)

"""Takes a club through the chapters of its life, as its people would."""

from __future__ import annotations

import itertools
import math
import shutil
from collections.abc import Callable, Iterator
from functools import partial

from actors.inference.serving.events import Answered, Requested
from actors.inference.serving.requests import Request
from checkpoint.catalog import checkpoint_ids
from checkpoint.format.errors import CheckpointError
from checkpoint.format.names import CheckpointId
from checkpoint.kept import missing_bytes
from checkpoint.load import load_manifest
from checkpoint.sealing.admissions import stored_applicants
from checkpoint.sealing.format.charter import Charter, machine_code
from checkpoint.sealing.resealing import has_trustees_of
from checkpoint.sealing.stored_keys import load_keys
from orchestrator.club.folder.club_folder import club_named
from orchestrator.club.folder.host_record import FILE
from orchestrator.club.folder.stored_state import is_unconfirmed
from orchestrator.club.folder.version_results import checkpoint_of
from orchestrator.club.formats.notice import Notice
from orchestrator.club.formats.versions import Phase, Version, VersionState
from orchestrator.club.log.club_log import ClubLog
from orchestrator.club.people.governance import RESTORED, Governance
from orchestrator.club.people.leaving import leave_for_good
from tests.worlds.life.machine import CLUB, Machine
from tests.worlds.life.mishaps import Mishaps
from tests.worlds.life.program import sleep
from tests.worlds.life.story import IN_TRAINING, Chapter, Fault, Life, Plan, fault_in
from tests.worlds.life.world import LifeWorld
from tests.worlds.months.world import ModelLost, Stalled
from tests.worlds.runtime.generating_shards import inference_of
from tests.worlds.trace import Trace

NAMES = ("Olga", "Ada", "Bo", "Cy", "Di", "Ed", "Flo", "Gus", "Hal")
TRAINED_STEPS = 6
"""Of each version. It has a checkpoint after every second one."""
TINY = (
    "model.pretrained=",
    "model.lora_rank=0",
    "model.hidden_size=4",
    "model.intermediate_size=512",  # the stages then have nearly equal shares
    "model.num_heads=1",
    "model.num_kv_heads=1",
    "codec.name=dense",
    "optimizer.name=sgd",
    "data.packing=false",
    "train.seq_len=16",
    "train.num_microbatches=2",
    "train.microbatch_size=1",
    "train.validate_every=3",
    "checkpoint.interval=2",
)
"""These replace the shipped model and numbers, so that a training costs a fraction of a second."""
REQUEST = Request((1, 2, 3), 2)
STALL_S = 300.0
"""Without a fault, each step of a chapter has to end within this time."""
LOOK_S = 2.0
DAY_S = 86_400.0


class Player:
    """Its methods raise Violation.

    Args:
        world: without machines.
        life: the story.
    """

    def __init__(self, world: LifeWorld, life: Life) -> None:
        self.world = world
        self.life = life
        self.met: set[str] = set()
        """The chapters that were played, the mishaps that have occurred, and in which phase and step each has."""
        self.finished: dict[int, Version] = {}
        """The versions that the club has served, by their numbers."""
        self.answering = 1
        self.mishaps = Mishaps(world, self._restored)
        self._names: Iterator[str] = iter(NAMES)
        self.host = world.add(next(self._names))
        self._text = world.folder / "text.txt"
        self._text.write_text("".join(f"The cook {number} has a spoon.\n\n" for number in range(200)))
        self._chapter = Chapter(Plan.FOUND)
        self._founding: tuple[Charter, ...] = ()
        self._step = 0
        self._quiet_at = 0.0
        self._wish: Callable[[], object] | None = None
        """The command that a restored host types again once her machine has caught up."""
        self._answered: set[int] = set()
        """The numbers of the notices under which a request was answered since the last fault."""

    def play(self) -> None:
        """Play all chapters."""
        for chapter in self.life.chapters:
            self.play_chapter(chapter)

    def play_chapter(self, chapter: Chapter) -> None:
        """Play one, until the club serves again and has two copies of every version."""
        self._chapter = chapter
        self._step = 0
        self._answered.clear()
        self.world.tell(self.host, f"CHAPTER: {chapter.plan}")
        plans: dict[Plan, Callable[[], None]] = {
            Plan.FOUND: self._found,
            Plan.SERVE: self._serve,
            Plan.TRAIN_ON: self._train_on,
            Plan.GO_BACK: self._go_back,
            Plan.REST: self._rest,
            Plan.ADMIT: self._admit,
            Plan.NEW_TRUSTEE: self._add_trustee,
            Plan.DEPART: self._depart,
            Plan.SUCCEED: self._succeed,
        }
        plans[chapter.plan]()
        self.until(lambda: self.world.now >= self._quiet_at and self._serves(), f"version {self.answering} answers")
        self.until(self._is_kept, "every version has two copies")
        self.met.add(chapter.plan)
        for machine in self.members:
            machine.back_up()

    # Chapters

    def _found(self) -> None:
        self.gather()
        self._train(1)

    def gather(self) -> None:
        """Let the host invite the founders, until all have the notice of the first training."""
        world = self.world
        world.type(self.host, self._hosts(expect=self.life.founders))
        self.until(lambda: self.host.lobby is not None, "the lobby opens")
        for _ in range(1, self.life.founders):
            self.invite()
        self.host.back_up()  # this early copy knows no founders
        self._await(lambda: all(one.notice and one.notice.founders for one in self.members), "the club is founded")

    def _train_on(self) -> None:
        number = max(self.finished) + 1
        self.world.type(self.host, self._hosts(version=number, continues=True))
        self._train(number)

    def _train(self, number: int) -> None:
        self._await(lambda: self._checkpoints(number) >= 1, f"version {number} has a checkpoint")
        if (fault := self._chapter.fault) is not None and fault.mishap in IN_TRAINING:
            self._strike_keepers(fault, number)
        elif number == 1 and self.world.now >= self._quiet_at:
            for machine in self.members:
                machine.back_up()
        self._await(lambda: self._checkpoints(number) >= 3, f"version {number} has its last checkpoint")
        self.answering = number
        self._serve()

    def _serve(self) -> None:
        self._await(self._serves, f"version {self.answering} answers")

    def _go_back(self) -> None:
        self.answering = 1
        self.world.type(self.host, self._hosts(serves=1))
        self._serve()

    def _rest(self) -> None:
        self.rest(self._chapter.days * DAY_S)
        self._serve()

    def rest(self, seconds: float) -> None:
        """Switch all machines off, and on again in any order after so long."""
        for machine in self.members:
            self.world.switch_off(machine, 1.0 + 20.0 * self.world.kernel.rng.random())
        self.world.rested_s += seconds
        self._answered.clear()

    def _admit(self) -> None:
        """The newcomer asks for the stage of the guest who would leave next."""
        runtime = self._first_guest.runtime
        assert runtime is not None
        newcomer = self.invite(f"mesh.stage={runtime.spec.stage.index}")
        self._await(lambda: self._has_applied(newcomer), f"a friend hears that {newcomer.name} asks for a stage")

        def is_admitted() -> bool:
            self._approve(machine_code(newcomer.peer))
            return newcomer.name in self.world.held

        self._await(is_admitted, f"{newcomer.name} has her stage")

    def invite(self, *settings: str) -> Machine:
        """Give the next person a ticket, with which she joins."""
        machine = self.world.add(next(self._names))
        try:
            self.world.type(machine, self.world.joins(machine, self.host, settings))
        except ValueError:  # without a ticket, she does not come
            del self.world.machines[machine.name]
            machine.disk.rmdir()
            self._names = itertools.chain([machine.name], self._names)
            raise
        return machine

    def _add_trustee(self) -> None:
        newcomer = self.members[-1]
        with newcomer.in_use():
            rules = Governance(club_named(CLUB))
            rules.propose(rules.with_own_trustee())
        newcomer.backups.clear()  # they may lack her key
        newcomer.back_up()
        self._await(partial(self._is_agreed, rules.charter, self.members), f"{newcomer.name} is a trustee")
        self._await(self._is_resealed, "the new trustees can open every version")

    def _depart(self) -> None:
        leaving = self._first_guest
        others = [one for one in self.members if one is not leaving]
        before = self._charter(leaving)
        leaves = partial(leave_for_good, CLUB, partial(self.world.tell, leaving), sleep, self.world.system.clock)

        def is_removed() -> bool:
            self.world.type_beside(leaving, leaves)
            return self._is_agreed(before, others)

        self._await(is_removed, f"{leaving.name} is removed")
        self._await(self._is_resealed, "the remaining trustees can open every version")
        self.until(lambda: self.world.now >= self._quiet_at, "the fault ends")
        self.world.switch_off(leaving, math.inf)
        del self.world.machines[leaving.name]
        shutil.rmtree(leaving.disk)
        self._answered.clear()

    def _succeed(self) -> None:
        former = self.host
        self.world.switch_off(former, math.inf)
        successor = self.host = self.members[-1]
        successor.backups.clear()  # they lack the key of her authority

        def has_taken_over() -> bool:
            if (successor.folder / FILE).exists():
                return True
            self.world.type_beside(successor, self._hosts(take_over=True))
            self._approve_amendments()
            for machine in self.members:  # a key that was moved meanwhile would wait for the former host
                self.world.approve(machine, RESTORED)
            return False

        self._await(has_taken_over, f"{successor.name} is the host")
        successor.command = self._hosts()
        former.off_until = self.world.now
        self._await(self._serves, f"version {self.answering} answers under {successor.name}")

    # What people do

    @property
    def members(self) -> list[Machine]:
        """The machines that the club has not removed."""
        return [one for one in self.world.machines.values() if one.name not in self.world.rules.removed]

    @property
    def kept_versions(self) -> list[Version]:
        """Those of `finished` that the club has not forgotten."""
        notices = filter(None, (one.notice for one in self.members))
        forgotten = {one.number for notice in notices for one in notice.versions if one.state is VersionState.FORGOTTEN}
        return [one for one in self.finished.values() if one.number not in forgotten]

    @property
    def _first_guest(self) -> Machine:
        return next(one for one in self.members if one is not self.host)

    def _hosts(self, version: int = 0, **options: object) -> Callable[[], int]:
        """Return the host's command. Each version has its own rate, and so is another training."""
        life = self.life
        shape = (f"layout.stages={life.stages}", f"model.num_layers={life.stages}", f"train.steps={TRAINED_STEPS}")
        own = (f"data.source={self._text}", f"optimizer.lr={0.01 / max(version, 1)}")
        return self.world.hosts(self.host, (*TINY, *shape, *own, *life.settings), **options)

    def _restored(self, machine: Machine) -> None:
        """A restored host first types the plain command, as `tessera restore` tells her."""
        if machine is self.host and self.finished and self._wish is None:
            self._wish = machine.command
            machine.command = self._hosts()

    def _approve(self, code: str) -> None:
        for machine in self.members:
            self.world.approve(machine, code)

    def _approve_amendments(self, charter: Charter | None = None) -> None:
        """Let everybody agree to all that members have asked for."""
        for machine in self.members:
            if machine.state is not None and self.world.is_on(machine):
                for request in ClubLog(machine.folder, machine.state).waiting():
                    if request.intention.asker:
                        self.world.approve(machine, request.intention.code)

    def _is_agreed(self, before: Charter, machines: list[Machine]) -> bool:
        """Let the trustees agree to a change of themselves, and return whether these machines know that they have."""
        self._approve_amendments()
        return all(
            one.state and one.state.charter.number > before.number and one.state.charter.trustees != before.trustees
            for one in machines
        )

    def _attend(self) -> None:
        """Confirm the founders, and let a restored host go on with what she has wanted."""
        for machine in self.members:
            if (notice := machine.notice) is not None and is_unconfirmed(machine.folder, notice):
                self.world.approve(machine, notice.charters[0].code)
        newest = max((one.notice.number for one in self.members if one.notice), default=0)
        own = self.host.notice
        if self._wish is not None and self.host.runtime is not None and own is not None and own.number >= newest:
            self.host.command = self._wish
            self._wish = None
            for program in self.host.programs:
                program.interrupt()

    # Faults

    def _await(self, condition: Callable[[], bool], what: str) -> None:
        """Wait for the end of a step of the chapter, in which its fault may come."""
        fault = self._chapter.fault
        if fault is not None and fault.step == self._step and fault.mishap not in IN_TRAINING:
            self._quiet_at = self.world.now + fault.delay_s + fault.seconds
            self.world.kernel.after(fault.delay_s, self._strike, fault, fault_in(self._chapter.plan, self._step))
        self._step += 1
        self.until(condition, what)

    def _strike(self, fault: Fault, step: str) -> None:
        phase = self._phase()
        if self.mishaps.strike(fault, self.host):
            self.met |= {fault.mishap, f"fault {phase}", step}
            self.world.kernel.after(fault.seconds, self._answered.clear)

    def _phase(self) -> str:
        if self.host.lobby is not None or self.host.notice is None:
            return "between versions" if self.finished or self._checkpoints(1) else "while gathering"
        return f"while {self.host.notice.phase}"

    def _strike_keepers(self, fault: Fault, number: int) -> None:
        """Back up when the first checkpoint is kept, and strike when the second one is."""
        first = self._saved(number)[0]
        self.until(lambda: self._has_copies(first) or self._checkpoints(number) == 3, "the first checkpoint is kept")
        for machine in self.members:
            machine.back_up()

        def is_due() -> bool:
            return self._names_one_after(first) or self._checkpoints(number) == 3

        self.until(is_due, "a decision names the second checkpoint", 0.25)
        if self._checkpoints(number) == 3:  # no club survives the loss of both copies of its last checkpoint
            return
        if self.mishaps.strike_keepers(fault, self._saved(number)[-1], fault.who % self.life.stages):
            self.met |= {fault.mishap, "fault while training"}
            self._quiet_at = self.world.now + fault.seconds

    def until(self, condition: Callable[[], bool], what: str, look_s: float = LOOK_S) -> None:
        """Let time pass until a condition holds, while people attend to their machines."""
        world = self.world
        began = world.now
        while not condition():
            world.kernel.run(world.now + look_s)
            world.check()
            self._attend()
            if world.now > max(began, self._quiet_at) + STALL_S:
                refusals = "".join(f" {one.name}: {one.refusal}" for one in self.members if one.refusal)
                text = f"in the {self._chapter.plan}, it is not true after {STALL_S:.0f} s that {what}.{refusals}"
                raise Stalled(world.seed, text, world.trace or Trace())

    def wait(self, seconds: float) -> None:
        """Let some time pass."""
        end = self.world.now + seconds
        self.until(lambda: self.world.now >= end, "time passes", 1.0)

    # What people see

    def _saved(self, number: int) -> list[CheckpointId]:
        """Return the checkpoints of a version's training of which any member has the manifest, the oldest first."""
        found = set()
        for machine in self.members:
            notice = machine.notice
            versions = notice.versions if notice is not None and notice.founders else ()
            for version in (one for one in versions if one.number == number):
                ids = (id for id in checkpoint_ids(machine.store) if id.timeline >= version.first_timeline)
                found |= {id for id in ids if machine.store.exists(id.manifest)}
        return sorted(found)

    def _names_one_after(self, id: CheckpointId) -> bool:
        """Whether a decision names a later checkpoint, so that the run would return to it."""
        protocols = (one.runtime.protocol for one in self.members if one.runtime is not None)
        named = (manifest for one in protocols if one is not None for manifest in one.context.decision.manifests)
        return any(CheckpointId(timeline, commit) > id for timeline, commit, _ in named)

    def _checkpoints(self, number: int) -> int:
        """Return how many checkpoints a version's training has come to."""
        saved = self._saved(number)
        return ((saved[-1].commit - 1) % TRAINED_STEPS + 1) // 2 if saved else 0

    def _serves(self) -> bool:
        """Whether all members run the notice in which the wanted version answers, and a request was answered."""
        notice = self.host.notice
        if notice is None or (notice.phase, notice.answering) != (Phase.SERVING, self.answering):
            return False
        self._note_versions(notice)
        runtimes = [one.runtime for one in self.members if one.notice and one.notice.run == notice.run and one.runtime]
        if len(runtimes) < len(self.members) or self._wish is not None:
            return False
        if any(one.spec.checkpoint.first_timeline != notice.first_timeline for one in runtimes):
            return False
        if notice.number not in self._answered:
            self._ask(self.world.kernel.rng.choice(self.members), notice.number)
        return notice.number in self._answered

    def _note_versions(self, notice: Notice) -> None:
        self._founding = notice.charters[:1]
        for version in notice.versions:
            if version.is_usable and self.finished.setdefault(version.number, version).manifest != version.manifest:
                text = f"another model has taken the place of version {version.number}"
                raise ModelLost(self.world.seed, text, self.world.trace or Trace())

    def _ask(self, gateway: Machine, number: int) -> None:
        def receive(reply: object) -> None:
            if isinstance(reply, Answered) and reply.update.finish is not None:
                self._answered.add(number)

        inference = inference_of(gateway.runtime)
        assert gateway.home is not None and inference is not None
        gateway.home.inside(inference.serving.ask, lambda key: Requested(key, REQUEST), receive)

    def _is_kept(self) -> bool:
        return all(self._has_copies(checkpoint_of(one)) for one in self.kept_versions)

    def _has_copies(self, id: CheckpointId) -> bool:
        """Whether two machines have each stage of a checkpoint, so that the next lost disk loses nothing."""
        copies = [0] * self.life.stages
        for machine in self.members:
            if machine.folder.exists() and machine.store.exists(id.manifest):
                missing = missing_bytes(machine.store, load_manifest(machine.store, id))
                for stage in range(self.life.stages):
                    copies[stage] += stage not in missing and self.mishaps.has_good_copy(machine, id.folder, stage)
        return min(copies) >= 2

    def _has_applied(self, newcomer: Machine) -> bool:
        friends = (one for one in self.members if one not in (newcomer, self.host))
        return any(one.key == newcomer.peer for friend in friends for one in stored_applicants(friend.store, CLUB))

    def _charter(self, machine: Machine) -> Charter:
        """Return the newest one that a machine knows. An early backup knows none, which counts as the first."""
        return machine.state.charter if machine.state is not None else self._founding[0]

    def _is_resealed(self) -> bool:
        charter = max(map(self._charter, self.members), key=lambda one: one.number)
        try:
            manifests = [load_manifest(self.host.store, checkpoint_of(one)) for one in self.kept_versions]
            return all(has_trustees_of(load_keys(self.host.store, one).terms, charter) for one in manifests)
        except CheckpointError:  # a restored host has yet to fetch it
            return False

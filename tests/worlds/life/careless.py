"""People who type a club's commands at random machines and times, without waiting for each other.

After the founding, a seed draws what they do, and which machines are off. Then they calm down: all switch on, answer
what waits for them, invite whom a stage needs, and train one more version. That has to work, whatever went before.
"""

from __future__ import annotations

import contextlib
import itertools
import random
from collections.abc import Callable, Iterator
from functools import partial

from checkpoint.format.names import CheckpointId
from checkpoint.kept import data_files
from checkpoint.load import load_manifest
from checkpoint.sealing.format.charter import machine_code
from orchestrator.club.folder.club_folder import club_named
from orchestrator.club.folder.host_record import FILE
from orchestrator.club.formats.versions import Phase
from orchestrator.club.log.club_log import ClubLog
from orchestrator.club.log.ordering import next_entry
from orchestrator.club.log.state import ClubState
from orchestrator.club.operate import trustee_actions
from orchestrator.club.operate.host_tickets import revoke_in_club
from orchestrator.club.people.consents import open_questions
from orchestrator.club.people.governance import RESTORED, Governance, Question
from orchestrator.club.people.leaving import leave_for_good
from orchestrator.club.versions.contributions import Contributions
from tests.worlds.life.exports import Export
from tests.worlds.life.machine import CLUB, Machine
from tests.worlds.life.player import DAY_S, Player
from tests.worlds.life.program import sleep
from tests.worlds.life.story import Chapter, Life, Plan
from tests.worlds.life.world import LifeWorld

ACTS = 20
"""What people do in one life. A command that is refused does not count."""
MAX_TRIES = 200
MAX_MACHINES = 5
CLOCK_OFF_S = 240.0


def careless_life(seed: int) -> Life:
    """Draw the shape of a club for `CarelessPlayer`."""
    rng = random.Random(f"careless life {seed}")
    return Life(seed, (Chapter(Plan.FOUND),), founders=rng.choice([3, 3, 3, 4]))


def _has_due_entry(machine: Machine) -> bool:
    """Whether a request has all its approvals, so that the club is about to change."""
    state = machine.state
    return state is not None and next_entry(state, ClubLog(machine.folder, state).requests(), list) is not None


class CarelessPlayer(Player):
    """`met` gets the name of each act that was possible. The arguments are those of `Player`."""

    def __init__(self, world: LifeWorld, life: Life) -> None:
        super().__init__(world, life)
        self._rng = random.Random(f"careless {life.seed}")
        self._flags = random.Random(f"flags {life.seed}")
        self._rates = itertools.count(2)
        self._has_departure = False
        """Whether anybody has asked for a removal. With a second one, both copies of a stage could go at once."""
        self._first_commands: dict[str, Callable[[], object]] = {}
        self._filled: set[tuple[int, str]] = set()
        """The stages for which somebody was invited at the end, and by which authority: a new host voids tickets."""
        self._export: Export | None = None
        """The last one that somebody has asked for."""
        self._consents: dict[str, set[str]] = {}
        """Who has approved each request, by its code."""

    def play(self) -> None:
        """Found the club, let people do as they like, and then see that it goes on."""
        super().play()
        self._first_commands = {one.name: one.command for one in self.members}
        for machine in self.members:
            machine.has_open_port = machine is self.host or self._rng.random() < 0.3
            machine.has_symmetric_router = self._rng.random() < 0.3
        acts = self._acts()
        done = 0
        for _ in range(MAX_TRIES):
            (name,) = self._rng.choices(list(acts), [weight for weight, _ in acts.values()])
            if on := [one for one in self.members if self.world.is_on(one) and one.notice is not None]:
                done += (is_done := self._act(self._rng.choice(on), name, acts[name][1]))
            if not on or is_done:
                self.wait(self._rng.choice([0.0, 0.0, 1.0, 3.0, 8.0, 15.0]))
            if done == ACTS:
                break
        self._calm_down()

    def _act(self, machine: Machine, name: str, act: Callable[[Machine], object]) -> bool:
        """Return whether it was possible."""
        self.world.tell(machine, f"ACT: {name}")
        try:
            with machine.in_use():
                act(machine)
        except (ValueError, OSError) as error:  # the command prints it, and the person does something else
            self.world.tell(machine, f"is told: {error}")
            return False
        self.met.add(name)
        return True

    def _acts(self) -> dict[str, tuple[int, Callable[[Machine], object]]]:
        """Return how often each comes, and what the person of a machine does."""
        return {
            "answers": (16, self._answer_some),
            "no connection": (2, lambda one: self.mishaps.cut_off(one, self._rng.choice([10.0, 40.0]))),
            "power cut": (3, self._cut_power),
            "weeks away": (1, self._go_away),
            "trustee join": (2, partial(self._trustee, trustee_actions.join)),
            "trustee rule": (
                2,
                lambda one: self._trustee(trustee_actions.rule, one, rule=self._rng.choice(["host", "trustees"])),
            ),
            "trustee forget": (
                1,
                lambda one: self._trustee(trustee_actions.forget, one, number=self._rng.randint(1, 2)),
            ),
            "trustee withdraw": (1, partial(self._trustee, trustee_actions.withdraw, code="")),
            "removal": (3, self._remove),
            "take-over": (3, self._take_over),
            "next version": (2, self._next_version),
            "going back": (1, self._go_back_or_abandon),
            "newcomer": (3, self._invite),
            "approval in advance": (4, self._approve_in_advance),
            "contribution": (2, self._contribute),
            "export": (1, self._ask_for_export),
            "backup": (1, Machine.back_up),
            "restore": (2, self._restore),
        }

    @contextlib.contextmanager
    def _typing(self, machine: Machine) -> Iterator[None]:
        try:
            with machine.in_use():
                yield
        except (ValueError, OSError) as error:  # the command prints it, and the person does something else
            self.world.tell(machine, f"is told: {error}")

    @property
    def _state(self) -> ClubState:
        """The newest one that anybody has."""
        states = filter(None, (one.state for one in self.world.machines.values()))
        return max(states, key=lambda one: one.entry)

    # What people do

    def _trustee(self, action: Callable[..., int], machine: Machine, **options: object) -> None:
        action("", **options, console=self.world.console(machine))

    def _answer_some(self, machine: Machine) -> None:
        """One or two who have questions answer one each, at the same moment. They agree more often than not."""
        asked = []
        for one in self._rng.sample(self.members, len(self.members)):
            if self.world.is_on(one) and one.notice is not None:
                with self._typing(one):
                    if questions := [x for x in open_questions(club_named(CLUB)) if x.code != RESTORED]:
                        asked.append((one, self._rng.choice(questions)))
        if not asked:
            raise ValueError("nobody has a question")
        for one, question in asked[: self._rng.randint(1, 2)]:
            refusal = question.refuse if self._rng.random() < 0.15 else None
            self.world.tell(one, f"{'refuses' if refusal else 'approves'}: {question.lines[0]}")
            with self._typing(one):
                (refusal or partial(self._agree, one, question))()

    def _agree(self, machine: Machine, question: Question) -> None:
        question.agree()
        self._consents.setdefault(question.code, set()).add(machine.name)

    def _cut_power(self, machine: Machine) -> None:
        self.world.cut_power(machine, self._rng.choice([2.0, 10.0, 40.0]))
        machine.clock_off_s = self._rng.uniform(-CLOCK_OFF_S, CLOCK_OFF_S)

    def _go_away(self, machine: Machine) -> None:
        """All rest for weeks, and she stays away until the others have calmed down."""
        self.rest(21 * DAY_S)
        self.world.switch_off(machine, 1e9)

    def _remove(self, machine: Machine) -> None:
        if self._has_departure or not self._is_safe():
            raise ValueError("the players keep one copy of each stage")
        self._has_departure = True
        name = self._rng.choice([one.name for one in self.members if one.name != self._state.charter.host])
        way = self._rng.choice(["remove", "remove", "revoke", "leave"])
        if way == "revoke" and (host := self._host_now()).runtime is None:  # else the command would call Ray
            with host.in_use():
                assert revoke_in_club(CLUB, [name], self.world.console(host))
        elif way == "leave":
            clock = self.world.system.clock
            self.world.type_beside(
                machine, partial(leave_for_good, CLUB, partial(self.world.tell, machine), sleep, clock)
            )
        else:
            self._trustee(trustee_actions.remove, machine, name=name)

    def _is_safe(self) -> bool:
        """Whether one more disk can go."""
        self._note_versions(self._state.notice)
        return self._state.notice.phase is Phase.SERVING and self._is_kept()

    def _has_copies(self, id: CheckpointId) -> bool:
        """Whether two members have each part. After a removal, no second one may have a whole stage of replicas."""
        stores = [one.store for one in self.members if one.folder.exists() and one.store.exists(id.manifest)]
        manifest = load_manifest(stores[0], id) if stores else None
        parts = [data_files(id, one.stage, part) for one in manifest.stages for part in one.parts] if manifest else []
        return bool(parts) and all(sum(all(map(one.exists, paths)) for one in stores) >= 2 for paths in parts)

    def _take_over(self, machine: Machine) -> None:
        self.world.type_beside(machine, self._hosts_at(machine, take_over=True))

    def _hosts_at(self, machine: Machine, version: int = 0, **options: object) -> Callable[[], int]:
        self.host = machine
        return self._hosts(version, **options)

    def _host_now(self) -> Machine:
        return self.world.machines[self._state.charter.host]

    def _command_host(self, version: int = 0, **options: object) -> None:
        """Any machine that takes itself for the host types it, also if the trustees have named another."""
        hosts = [one for one in self.members if (one.folder / FILE).exists() and self.world.is_on(one)]
        if not hosts:
            raise ValueError("no host is on")
        machine = self._rng.choice(hosts)
        self.world.type(machine, self._hosts_at(machine, version, **options))
        machine.command = self._hosts_at(machine)  # what she types after a reboot

    def _next_version(self, machine: Machine) -> None:
        start = self._flags.choice([0, 0, 1])
        self._command_host(version=next(self._rates), continues=True, start=start)

    def _go_back_or_abandon(self, machine: Machine) -> None:
        if self._state.notice.in_training is not None and self._flags.random() < 0.7:
            self._command_host(abandons=True)
        else:
            self._command_host(serves=1)

    def _invite(self, machine: Machine, stage: int | None = None) -> None:
        if stage is None and len(self.world.machines) >= MAX_MACHINES:
            raise ValueError("the club is large enough")
        self.host = self._host_now()
        if not self._can_host(self.host):
            raise ValueError("the host has yet to take over")
        newcomer = self.invite(f"mesh.stage={self._rng.randrange(self.life.stages) if stage is None else stage}")
        newcomer.has_open_port = False
        newcomer.has_symmetric_router = self._rng.random() < 0.3
        self._first_commands[newcomer.name] = newcomer.command

    def _approve_in_advance(self, machine: Machine) -> None:
        """She has a newcomer's code by phone, and guesses the stage. Other trustees may guess another one."""
        seated = {one.name for one in self._state.charter.seats}
        if not (waiting := [one for one in self.members if one.peer and one.name not in seated]):
            raise ValueError("no newcomer waits")
        newcomer = self._rng.choice(waiting)
        stage = self._rng.randrange(self.life.stages)
        Governance(club_named(CLUB)).in_advance(newcomer.name, machine_code(newcomer.peer), stage).agree()

    def _contribute(self, machine: Machine) -> None:
        known = Contributions(club_named(CLUB))
        files = known.all()
        if files and known.is_host:
            known.decide(self._rng.choice(files), is_accepted=self._rng.random() < 0.8)
        elif (own := [one for one in files if one.is_own]) and self._rng.random() < 0.3:
            known.withdraw(own[0])
        else:
            path = self.world.folder / f"notes-{self._rng.getrandbits(24)}.txt"
            path.write_text(
                "".join(f"{path.stem} has a rake {number}.\n\n" for number in range(self._rng.choice([1, 40])))
            )
            known.offer(path, "text")

    def _ask_for_export(self, machine: Machine) -> None:
        club = club_named(CLUB)
        if not (version := club.version(club.notice.answering or 1)).is_usable:
            raise ValueError("she knows of no finished version")
        self._export = Export(self.world, machine, version, self._consents)
        self._export.repeat()

    def _restore(self, machine: Machine) -> None:
        if not machine.backups or self._has_departure or not self._is_safe():
            raise ValueError("the players keep one copy of each stage")
        self.mishaps.restore(machine, self._rng.choice(machine.backups), 5.0)

    def _restored(self, machine: Machine) -> None:
        """She types what `tessera restore` prints."""
        is_host = (machine.folder / FILE).exists()
        machine.command = self._hosts_at(machine) if is_host else self._first_commands[machine.name]

    def _attend(self) -> None:
        """Whoever has become the host types that command from now on."""
        super()._attend()
        for machine in self.members if self._first_commands else ():
            if (machine.folder / FILE).exists() and machine.command is self._first_commands.get(machine.name):
                machine.command = self._hosts_at(machine)

    # The end

    def _can_host(self, machine: Machine) -> bool:
        certificate = machine.folder / "owner" / "ca.pem"
        return certificate.exists() and certificate.read_text() == self._state.charter.authority

    def _calm_down(self) -> None:
        self.world.tell(self.host, "CHAPTER: all calm down")
        for machine in self.members:
            machine.off_until = min(machine.off_until, self.world.now + 20.0)
            machine.has_open_port = True  # stands for the addresses that people tell each other
        self.until(self._is_settled, "the club serves, and nothing waits for consent")
        self._train_once_more()
        self.until(self._is_kept, "every version has two copies")
        self.until(self._is_resealed, "the named trustees are those who open every version")
        if (export := self._export) is not None and export.machine in self.members:
            if export.version.number not in {one.number for one in self.kept_versions}:
                export.version = self.kept_versions[-1]
            self.until(partial(self._is_exported, export), f"{export.machine.name} has her export")
            self.met.add("completed export")

    def _is_exported(self, export: Export) -> bool:
        self._answer_all()
        try:
            return export.repeat()
        except ValueError as error:  # a restored machine has yet to fetch the manifest
            self.world.tell(export.machine, f"is told: {error}")
            return False

    def _train_once_more(self) -> None:
        last = self._state.versions[-1].number
        self.world.type(self.host, self._hosts(next(self._rates), continues=True))
        self.until(lambda: self._state.versions[-1].number > last, "a further version begins")
        self.until(self._is_settled, "the further version is served")

    def _is_settled(self) -> bool:
        """Do what careful people would, and return whether that is all done."""
        has_answered = self._answer_all()
        state = self._state
        host = self._host_now()
        if not self._can_host(host) and len(host.programs) < 2:  # her backup is from before she has taken over
            self.world.type(host, self._hosts_at(host, take_over=True))
        self._fill_stages(state, host)
        self.host = host
        self.answering = state.answering
        self._note_versions(state.notice)
        return not has_answered and self._can_host(host) and self._answers(state)

    def _answer_all(self) -> bool:
        """Let everybody approve what she can, and refuse the rest. Return whether anybody has approved."""
        has_approved = False
        for machine in (one for one in self.members if self.world.is_on(one) and one.notice is not None):
            with self._typing(machine):
                for question in open_questions(club_named(CLUB)):
                    has_approved |= question.code != RESTORED and self._is_approved(machine, question)
        return has_approved

    def _is_approved(self, machine: Machine, question: Question) -> bool:
        try:
            self._agree(machine, question)
        except ValueError as error:
            self.world.tell(machine, f"cannot approve: {error}")
            if question.refuse is not None:
                question.refuse()
            return False
        return True

    def _fill_stages(self, state: ClubState, host: Machine) -> None:
        """Invite somebody for a stage that nobody has, or that somebody who leaves is waiting to hand over."""
        seats = [one for one in state.charter.seats if len(self.world.machines[one.name].programs) < 2]
        for stage, layers in enumerate(state.model.layer_shares.stages):
            if (
                (stage, state.charter.authority) not in self._filled
                and self._can_host(host)
                and not any(one.layers >= set(layers) for one in seats)
            ):
                with self._typing(host):  # her machine may not know yet that she is the host
                    self._invite(host, stage)
                    self._filled.add((stage, state.charter.authority))

    def _answers(self, state: ClubState) -> bool:
        """Whether all seated members are in the log's run, which the host has begun, and a request was answered."""
        notice = state.notice
        seated = [self.world.machines[one.name] for one in state.charter.seats]
        runs = [one.runtime.spec.checkpoint.first_timeline if one.runtime else None for one in seated]
        is_quiet = all(one.state == state and len(one.programs) == 1 and not _has_due_entry(one) for one in seated)
        if not (
            is_quiet
            and notice.phase is Phase.SERVING
            and notice.host == state.charter.host
            and set(runs) == {notice.first_timeline}
        ):
            return False
        if notice.number not in self._answered:
            self._ask(self._rng.choice(seated), notice.number)
        return notice.number in self._answered

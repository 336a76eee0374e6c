"""The role of a lab whose club has a cut for each majority. It carries out the effects of `SwitchRule`.

It wraps the role of a host or a guest, and lets that begin only when this lab's run can train. Until then it answers
at the relay, carries the log's mail, and signs the switches.
"""

from __future__ import annotations

import contextlib
import math
import os
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NoReturn

from actors.limits.allowance import LEAVE
from actors.participant.storage.state_dir import DECLARED_BOX
from actors.transport.security.identity import Identity
from checkpoint.config import CheckpointConfig
from checkpoint.format.names import CheckpointId
from checkpoint.sealing.format.charter import Charter
from orchestrator.club.duties import TICK_S, Duties
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.further_boxes import labs_folder, merge_boxes
from orchestrator.club.folder.lab_seats import job_size_warning
from orchestrator.club.folder.moved_relay import MovedRelay
from orchestrator.club.folder.start import printable, take_over_folder
from orchestrator.club.folder.state_disk import place_state
from orchestrator.club.folder.stored_state import is_bound, keep_notice, mark_bound, mark_finished, standing_of
from orchestrator.club.folder.version_results import is_last
from orchestrator.club.formats.charters import install_succession
from orchestrator.club.formats.labs import LabsPlan, SignedCut
from orchestrator.club.formats.notice import Notice
from orchestrator.club.job_end import WITNESSES, is_end_in_mail, nothing_left, tell_of_end
from orchestrator.club.log.head import stored_head
from orchestrator.club.log.messages import Inbox
from orchestrator.club.network.port import relay_line, with_ports
from orchestrator.club.switching import rule
from orchestrator.club.switching.cuts import (
    approved_plan,
    can_load,
    cut_speeds,
    delete_earlier_snapshots,
    is_possible,
    job_notice_s,
    labs_of,
    prepare_seats,
    publish_decisions,
    seats_on_nodes,
    with_own_seats,
)
from orchestrator.club.switching.job_nodes import Node, placement
from orchestrator.club.switching.progress import Progress, RunNotes
from orchestrator.club.switching.roll_call import RollCall
from orchestrator.club.switching.signing import has_old_folder, sign_switch
from orchestrator.club.switching.status import labs_sentence, store_sentence
from orchestrator.club.switching.stopping import StopWatch, note_stopped
from orchestrator.club.switching.tidying import Tidying
from orchestrator.club.system import System
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.migrations.stored_settings import completed
from orchestrator.run.doctor.greeting import Greeter
from orchestrator.slurm.job import node_count
from orchestrator.telemetry.incidents.incident import all_names, names
from orchestrator.tickets.joining.background import Waiting
from orchestrator.tickets.joining.clock import logging_failures
from orchestrator.tickets.joining.role import NothingToDoError, Role, RunEnded, StartOverError
from orchestrator.trustees.members import FURTHER_MACHINE

OVERDUE_S = 3 * rule.BEAT_S
"""No run starts with a lab that has been silent for this long."""
AGREEING_S = 120.0
"""If the labs need this much longer than two planned switches to begin a run, the idle limit applies."""
UNANSWERED_S = 4 * rule.BEAT_S
"""A waiting lab answers at the relay again if nobody has for this long."""
KEYS_S = 5 * rule.BEAT_S
"""The time between two looks at a checkpoint's trustees. Labs that differ on them would wait for different cuts."""
MERGE_S = 1800.0
"""The time that the commands of a lab's further boxes have to save and end, when its training gets cuts."""


def with_switches(role: Role, waiting: Waiting, own: RunConfig, system: System, *, continues: bool = False) -> Role:
    """Return the role of a member's command. In a club of labs, that is wrapped.

    `continues` says whether it has asked for a further training.
    """
    club = ClubFolder.at(waiting.folder)
    if club is None or club.notice.labs is None:
        return role
    begins_job = "SLURM_JOB_ID" in os.environ and not (system.is_restarted or system.is_further_node)
    if begins_job and (warning := job_size_warning(club, node_count())):
        waiting.console.print(warning)
    if _switches(club) and not _is_further_box(waiting.folder):
        return SwitchingLab(role, waiting, own, system, continues=continues)
    if continues and approved_plan(club) is not None and club.state().charter.host == waiting.folder.name:
        SwitchingLab(role, waiting, own, system).await_last_checkpoint()
    return _UntilCuts(role, waiting.folder, system)


def _switches(club: ClubFolder | None) -> bool:
    """Whether a lab trains with several cuts now. If not, its role says what else there is to do."""
    if club is None or approved_plan(club) is None:
        return False
    standing = standing_of(club.folder, club.folder / club.folder.name, club.notice)
    return not (standing.has_finished or standing.is_unconfirmed or standing.is_given_up or standing.is_removed)


def _is_further_box(folder: Path) -> bool:
    return folder != labs_folder(folder) and (folder / DECLARED_BOX).exists()


class _UntilCuts:
    """Implements `Role` for a lab with one cut. Its command starts again once it has several, or has approved them."""

    def __init__(self, role: Role, folder: Path, system: System) -> None:
        self._role = role
        self._folder = labs_folder(folder) if _is_further_box(folder) else folder
        self._system = system
        self._entry = 0
        self._has_cuts = False

    @contextlib.contextmanager
    def site(self) -> Iterator[RunConfig]:
        with self._role.site() as config:
            if _switches(ClubFolder.at(self._folder)):
                raise StartOverError
            yield config

    @contextlib.contextmanager
    def watching(self, stop: Callable[[], None], steps: Callable[[], int]) -> Iterator[None]:
        def watch() -> None:
            head = stored_head(self._folder)
            if head is not None and head.state.entry != self._entry:
                self._entry = head.state.entry
                self._has_cuts = _switches(ClubFolder.at(self._folder))
            if self._has_cuts:
                stop()

        with self._system.repeating(watch, rule.BEAT_S, "cuts"), self._role.watching(stop, steps):
            yield

    def ended(self, end: RunEnded) -> bool:
        return self._role.ended(end) or (self._has_cuts and end.outcome == "stopped" and not end.is_interrupted)


class SwitchingLab:
    """Implements `Role` for one run, and the wait before it. Its methods raise ValueError and OSError.

    Args:
        role: of the host or the guest.
        waiting: has the lab's folder, which this process has locked.
        own: has the settings of this machine.
        system: of this machine.
        continues: as for `with_switches`.
    """

    def __init__(
        self, role: Role, waiting: Waiting, own: RunConfig, system: System, *, continues: bool = False
    ) -> None:
        folder = self._folder = waiting.folder
        self._continues = continues
        self._role = role
        self._waiting = waiting
        self._limits = own.limits
        self._local = own.local
        self._system = system
        self._say = waiting.console.print
        greeter = Greeter(Identity.load_or_create(folder / folder.name), folder.parent.name, folder.name)
        self._calls = RollCall(folder, greeter, system.network, system.clock.wall())
        self._progress = Progress(folder)
        self._stops = StopWatch(folder, system.network)
        """It also fetches the relay's mail, which tells of an end that this lab has just missed."""
        self._inbox = Inbox()
        self._tidy = logging_failures(Tidying(folder).look, "checkpoints")
        self._notice = self._club().notice
        """That of the run which the rule is about."""
        self._moved = MovedRelay.read(folder)
        """It stays while this object lasts, since the calls have to go where the participants are."""
        self._further_relays = with_ports(own.mesh.relays)
        self._speeds: tuple[object, float, tuple[list[rule.CutSpeed], int]] | None = None
        """From what and when `cut_speeds` was last computed, and its result."""
        self._rule: tuple[object, rule.SwitchRule, int] | None = None
        """What the rule was made of, the rule, and the number of the present cut."""
        self._checked_cuts: tuple[SignedCut, ...] | None = None
        self._shown = ""
        self._called: tuple[float, rule.Presence | None] = -math.inf, None
        """When this lab has last called, and what it has said."""
        self._answering: list[str] = []
        self._is_running = False
        self._has_said_goodbye = False
        self._stop: Callable[[], None] | None = None
        self._has_handed_over = False
        self._signed: tuple[int, rule.Switch] | None = None
        """The entry of the log after which this lab has last signed a switch, and that switch."""
        self._reason = ""
        """Why this lab does not train, as it has last said."""
        self._hopeful_since = math.inf
        """The time since which nothing has kept the labs from beginning a run."""
        self._try_to_sign = logging_failures(self._sign, "switch")

    @contextlib.contextmanager
    def site(self) -> Iterator[RunConfig]:
        """Wait until all labs of a run with this one are present, and yield its config."""
        folder = self._folder
        take_over_folder(folder, self._say, self._system.clock)
        place_state(folder, self._limits.state_dir)
        self._merge_boxes()
        publish_decisions(folder)
        self._check_nodes(approved_plan(self._club()))
        try:
            self._await_start()
        except KeyboardInterrupt:
            self._say_goodbye()
            raise
        self._waiting.note("")
        self._is_running = True
        prepare_seats(folder, self._notice)
        with self._system.repeating(self._watch, TICK_S, "other labs"), self._role.site() as config:
            if self._club().notice.run != self._notice.run:
                raise StartOverError
            yield with_own_seats(config, self._notice, folder.name, self._nodes_for([self._notice]))

    @contextlib.contextmanager
    def watching(self, stop: Callable[[], None], steps: Callable[[], int]) -> Iterator[None]:
        """Do the role's duties while the run lasts, and call `stop` also if another cut is to train."""
        self._stop = stop
        try:
            with self._role.watching(stop, steps):
                yield
        finally:
            self._stop = None

    def ended(self, end: RunEnded) -> bool:
        """Store how the run has ended, and return whether the command has to start again."""
        restarts = self._role.ended(end)
        self._is_running = False
        if end.outcome == "finished":
            self._tell_of_end()
            return restarts
        if end.is_interrupted or (self._folder / LEAVE).exists():
            self._say_goodbye()
            return restarts
        self._calls.remember()
        return restarts or (end.outcome == "stopped" and (end.is_handed_over or self._has_handed_over))

    def await_last_checkpoint(self) -> None:
        """Wait for another lab's mail if the training has ended without this one, whose checkpoints are then older."""
        system = self._system
        folder = self._folder
        if not standing_of(folder, folder / folder.name, self._notice).has_finished or self._has_last_checkpoint():
            return
        reason = f"waiting for {' or '.join(sorted(labs_of(self._notice) - {folder.name}))}, for the last checkpoint"
        self._say(printable(f"The training has ended without this lab, which is {reason}."))
        self._waiting.note(printable(reason))
        duties = Duties(folder, self._say, self._limits, system.clock, system.network)
        look = logging_failures(duties.look, "duties")
        with system.meeting_port(folder, self._relays):
            while not self._has_last_checkpoint():
                look([], is_paced=True)
                self._pause()
        self._waiting.note("")

    # Before the lab is present

    def _merge_boxes(self) -> None:
        """The commands of further boxes have trained with one cut. They end as soon as this folder has several."""
        if running := merge_boxes(self._folder):
            self._waiting.note(f"waiting for the command of {names(running)} to end")
            deadline = self._system.clock.monotonic() + MERGE_S
            while running := merge_boxes(self._folder):
                if self._system.clock.monotonic() > deadline:
                    raise ConfigError(f"The command of {names(running)} still runs. With cuts, a lab has one job.")
                self._pause()
            self._waiting.note("")

    def _check_nodes(self, plan: LabsPlan | None) -> None:
        """The others would switch in vain to a cut that the job's nodes cannot run. Cuts may change while it waits."""
        cuts = plan.cuts if plan else ()
        if cuts != self._checked_cuts:
            self._nodes_for([self._notice, *cuts])
            self._checked_cuts = cuts

    def _nodes_for(self, runs: Sequence[SignedCut | Notice]) -> Sequence[Node]:
        """Return the job's checked nodes, if one of these needs several. Raises ConfigError unless they fit each."""
        needs = [seats for run in runs if (seats := seats_on_nodes(run, self._folder.name))]
        if not needs:
            return ()
        on_gpu = any(seat.on_gpu for seats in needs for seat in seats.values())
        nodes = self._system.job_nodes(self._local if on_gpu else replace(self._local, device="cpu"))
        for seats in sorted(needs, key=len, reverse=True):
            placement(seats, nodes, self._local)
        return nodes

    # Between two runs

    def _await_start(self) -> None:
        system = self._system
        duties = Duties(self._folder, self._say, self._limits, system.clock, system.network)
        look = logging_failures(duties.look, "duties")
        with contextlib.ExitStack() as port:
            is_listening = False
            while True:
                if MovedRelay.read(self._folder) != self._moved:
                    raise StartOverError
                now = system.clock.wall()
                # The participants of a run find each other through whoever has answered at the relay for longest.
                overdue = self._calls.overdue(OVERDUE_S, now)
                has_run = any(one.is_running for lab, one in self._calls.present(now).items() if lab not in overdue)
                should_listen = self._is_member and (not has_run or now > self._calls.answered_at + UNANSWERED_S)
                if should_listen and not is_listening:
                    port.enter_context(system.meeting_port(self._folder, self._relays))
                elif is_listening and not should_listen:
                    port.close()
                is_listening = should_listen
                for address in self._answering:
                    duties.courier.reached(address)
                look(self._answering, is_paced=True)
                self._follow_log()
                if stopped := self._stops.sentence(system.clock.wall()):
                    self._say_goodbye()
                    note_stopped(self._folder, system.place)
                    raise NothingToDoError(stopped)
                effects = self._effects()
                duties.needed = _needed_checkpoints(self._notice, effects)
                self._tidy(self._notice, now, duties.needed)
                if any(isinstance(effect, rule.Start) for effect in effects):
                    return
                self._wait(effects)

    @property
    def _is_member(self) -> bool:
        return any(seat.name == self._folder.name for seat in self._charters()[-1].seats)

    def _follow_log(self) -> None:
        """Go on to the log's newest run. Raises StartOverError if that is no longer one of the cuts."""
        folder = self._folder
        club = self._club()
        notice = club.notice
        standing = standing_of(folder, folder / folder.name, notice)
        plan = approved_plan(club)
        if plan is None or standing.is_unconfirmed or standing.is_removed:
            raise StartOverError
        participant = folder / folder.name
        if standing.charters and standing.charters[-1].authority != (participant / "ca.pem").read_text():
            # The next cut may need a lab with the new host's ticket, and a former host changes its role.
            install_succession(participant, standing.charters)
            raise StartOverError
        if standing.unprepared:
            delete_earlier_snapshots(folder)
            keep_notice(folder, folder / folder.name, notice, standing.unprepared)
        if standing.unprepared or notice.run != self._notice.run:  # the relay's mail may have brought it at the start
            labs = all_names(sorted(labs_of(notice)))
            start = f"go on from step {notice.first_commit:,}" if notice.first_commit else "begin the training"
            self._say(printable(f"{labs} {start}, with {len(notice.founders)} stages."))
            if self._folder.name not in labs_of(self._notice):  # it has not seen them decided
                for step, samples in _skips(notice)[len(_skips(self._notice)) :]:
                    self._say(
                        f"After a spike or by the trustees' word, {samples:,} samples are skipped at step {step:,}."
                    )
        self._notice = notice
        others = self._calls.present(self._system.clock.wall()).values()
        witnesses = sum(one.has_finished and one.run == notice.number for one in others)
        head = stored_head(folder)
        is_told = (
            head is not None and head.state.notice.run == notice.run and is_end_in_mail(folder, head.state, self._inbox)
        )
        if standing.has_finished or witnesses >= WITNESSES or is_told:
            self._finish()
        self._check_nodes(plan)

    def _has_last_checkpoint(self) -> bool:
        saved = self._presence(self._system.clock.wall()).checkpoint
        manifest = self._progress.manifest(saved) if saved else None
        return manifest is not None and is_last(manifest, self._notice, self._notice.versions[-1].last_commit)

    def _finish(self) -> NoReturn:
        # The mail that tells of the end has brought the last checkpoint.
        self._tidy(self._notice, self._system.clock.wall(), _needed_checkpoints(self._notice, []))
        mark_finished(self._folder, self._notice)
        tell_of_end(self._folder, self._notice, self._system)
        self._say_goodbye()
        if self._continues:
            raise StartOverError
        raise NothingToDoError(nothing_left(self._folder))

    def _wait(self, effects: list[rule.Effect]) -> None:
        if effects and self._has_last_checkpoint():  # only the closing step is left, which changes no weight
            self._finish()
        has_log = stored_head(self._folder) is not None
        reason = "" if has_log else self._begin_log(is_needed=any(isinstance(one, rule.Switch) for one in effects))
        for effect in effects:
            if isinstance(effect, rule.Switch) and has_log:
                self._try_to_sign(effect)
            elif isinstance(effect, rule.Wait):
                reason = effect.reason
        now = self._system.clock.wall()
        self._hopeful_since = math.inf if reason else min(self._hopeful_since, now)
        plan = approved_plan(self._club())
        if now > self._hopeful_since + AGREEING_S + (2 * plan.switch_s if plan else 0.0):
            reason = "the labs that are present have yet to begin their next run"
        if is_cut_off := now > self._calls.answered_at + rule.ABSENT_S:
            reason = f"nobody answers at the relay {names(list(self._relays))}"
        if not self._is_member:
            reason = "the trustees have approved no cut with this lab yet"
        if reason != self._reason:  # without one, the labs are about to train, and the idle limit does not apply
            self._reason = reason
            self._waiting.note(printable(reason))
            if reason:
                self._say(printable(f"This lab does not train: {reason}."))
            if is_cut_off and self._is_member:
                self._tell_of_relay()
        self._pause()

    def _tell_of_relay(self) -> None:
        """The founder, who was shown the relay's command, may have left long ago."""
        command = relay_line(Identity.load_or_create(self._folder / self._folder.name), self._relays[0])
        moving = f"If it has moved, give its new address to `tessera set {self._notice.run_id}` as mesh.relay."
        self._say(printable(f"`{command}` starts the relay. {moving}"))

    def _pause(self) -> None:
        self._system.clock.sleep(TICK_S)
        if (self._folder / LEAVE).exists():
            raise KeyboardInterrupt

    def _begin_log(self, *, is_needed: bool) -> str:
        """Bind this lab to the founding if any lab needs a switch. Return what it waits for, or an empty text.

        The host does so first. It may found the club again until then, and would not know that the others have begun.
        """
        folder = self._folder
        notice = self._notice
        if is_bound(folder, notice):
            return ""
        others = self._calls.present(self._system.clock.wall())
        is_settled = any(other.is_bound and other.run == notice.number for other in others.values())
        if not (is_needed or is_settled):
            return ""
        if is_settled or folder.name == notice.host or standing_of(folder, folder / folder.name, notice).has_history:
            mark_bound(folder, notice)
        elif notice.host not in others:
            return f"waiting for {notice.host}, since the first step needs the host's job"
        return ""

    def _sign(self, switch: rule.Switch) -> None:
        head = stored_head(self._folder)
        lacks_manifest = switch.checkpoint.manifest and not self._progress.manifest(switch.checkpoint)
        if head is None or head.state.notice.run != self._notice.run or lacks_manifest:
            return  # the mail brings what is missing
        if self._signed == (head.state.entry, switch):
            return
        sign_switch(self._club(), head.state, switch)
        self._signed = head.state.entry, switch
        if switch.lost_steps:
            self._say(
                f"This lab agrees to give up the steps after {switch.checkpoint.commit:,}, which no checkpoint has."
            )

    def _tell_of_end(self) -> None:
        """Stay for a moment if labs are waiting, since only a lab of the last run can tell them."""
        system = self._system
        training = labs_of(self._notice)
        until = system.clock.wall() + UNANSWERED_S + 3 * rule.BEAT_S
        with contextlib.suppress(OSError, ValueError), contextlib.ExitStack() as port:
            if self._calls.present(system.clock.wall()).keys() - training:
                port.enter_context(system.meeting_port(self._folder, self._relays))
            while (now := system.clock.wall()) < until and self._calls.present(now).keys() - training:
                self._call(replace(self._presence(now), has_finished=True))
                system.clock.sleep(TICK_S)

    # While the run lasts

    def _watch(self) -> None:
        if self._system.is_interrupted:
            self._say_goodbye()
            return
        effects = self._effects()
        if self._stops.sentence(self._system.clock.wall()):
            effects = [rule.HandOver("the host has stopped the training")]
        for effect in effects:
            if isinstance(effect, rule.Wait):
                self._tell_pause(effect.reason)
            elif isinstance(effect, rule.HandOver) and self._stop is not None:
                if not self._has_handed_over:
                    self._has_handed_over = True
                    self._say(printable(f"The run saves and ends here, since {effect.reason}."))
                    notes = RunNotes.read(self._folder, self._notice.number)
                    replace(notes, handed_over_at=self._system.clock.wall()).write(self._folder)
                self._stop()

    def _tell_pause(self, reason: str) -> None:
        """A lab that has had its notice may still be saving, so that has a moment first."""
        own = self._called[1]
        if reason != self._reason and own is not None and own.waited_s > rule.ABSENT_S:
            self._reason = reason
            self._say(printable(f"The run pauses: {reason}."))

    # At any time

    @property
    def _relays(self) -> tuple[str, ...]:
        return self._moved.applied_to([*self._notice.relays, *self._further_relays])

    def _effects(self) -> list[rule.Effect]:
        """Call the others if that is due, and return what the rule makes of their words."""
        now = self._system.clock.wall()
        called_at, own = self._called
        is_news = own is None or (own.run, own.is_running) != (self._notice.number, self._is_running)
        if own is None or is_news or not called_at <= now < called_at + rule.BEAT_S:
            own = self._presence(now)
            self._call(own)
        elif self._is_running:
            return []
        others = self._calls.present(now)
        present = {self._folder.name, *others}
        self._progress.note_lack(own, now, lacks_lab=not labs_of(self._notice) <= present)
        self._progress.note_checkpoint(own)
        own = replace(own, has_closed=RunNotes.read(self._folder, own.run).has_closed)
        self._show(present)
        present_rule, cut = self._present_rule(own.checkpoint)
        roll = rule.Roll(
            own,
            others,
            cut,
            overdue=self._calls.overdue(OVERDUE_S, now),
            silent_s=self._calls.silent_s(now),
            has_old_folder=not self._is_running and has_old_folder(self._folder, self._notice),
        )
        return present_rule.handle(now, roll)

    def _show(self, present: set[str]) -> None:
        labs = {FURTHER_MACHINE.sub("", seat.name) for seat in self._charters()[-1].seats}
        if (sentence := labs_sentence(labs_of(self._notice), present, labs)) != self._shown:
            self._shown = sentence
            store_sentence(self._folder, printable(sentence))

    def _present_rule(self, saved: rule.Saved | None) -> tuple[rule.SwitchRule, int]:
        """Return the rule for the cuts that can continue a checkpoint, and the number of the present cut."""
        notice = self._notice
        head = stored_head(self._folder)
        plan = head.state.labs if head is not None else notice.labs
        assert plan is not None
        charters = self._charters()
        # While the trustees change, the keys of a checkpoint are dealt again. Otherwise any majority can load it.
        manifest = self._progress.manifest(saved) if saved and _has_other_labs(charters) else None

        def may_begin(cut: SignedCut) -> bool:
            if not is_possible(cut, charters[-1]):
                return False
            return manifest is None or can_load(cut, ClubFolder(self._folder, notice), manifest, charters)

        inputs = notice.run, charters[-1].digest, plan, manifest and manifest.digest
        now = self._system.clock.monotonic()
        if self._speeds is None or self._speeds[0] != inputs or (manifest and now >= self._speeds[1] + KEYS_S):
            self._speeds = inputs, now, cut_speeds(plan, notice, may_begin)
        speeds, cut = self._speeds[2]
        if self._rule is None or self._rule[0] != (inputs, speeds):
            notes = RunNotes.read(self._folder, notice.number)
            wait_s = completed(notice.settings)["layout.lost_lab_wait_s"]
            if any(charters[-1].seat(founder.peer_id) is None for founder in notice.founders):
                wait_s = 0.0  # a lab that the trustees have removed does not return
            made = rule.SwitchRule(
                self._folder.name,
                speeds,
                charters[-1].quorum,
                plan.switch_s,
                wait_s,
                -math.inf if notes.handed_over_at is None else notes.handed_over_at,
                notice.first_commit,
            )
            self._rule = (inputs, speeds), made, cut
        return self._rule[1:]

    def _presence(self, now: float) -> rule.Presence:
        left_s = self._system.job_ends_at - now - job_notice_s(self._notice)  # the lab leaves at its notice
        return self._progress.presence(self._notice, now, is_running=self._is_running, seconds_left=left_s)

    def _call(self, own: rule.Presence, *, is_leaving: bool = False) -> None:
        now = self._system.clock.wall()
        seats = (seat for seat in self._charters()[-1].seats if not FURTHER_MACHINE.search(seat.name))
        labs = {seat.key: seat.name for seat in seats if seat.name != self._folder.name}
        self._answering = self._calls.call(now, own, self._relays, labs, is_leaving=is_leaving)
        self._called = now, own

    def _say_goodbye(self) -> None:
        """Without it, the others go on a little later."""
        if not self._has_said_goodbye:
            self._call(self._called[1] or rule.Presence(self._notice.number), is_leaving=True)
            self._has_said_goodbye = bool(self._answering)

    def _charters(self) -> tuple[Charter, ...]:
        head = stored_head(self._folder)
        return head.state.charters if head else self._notice.charters

    def _club(self) -> ClubFolder:
        club = ClubFolder.at(self._folder)
        assert club is not None
        return club


def _skips(notice: Notice) -> list[tuple[int, int]]:
    return CheckpointConfig(resumed_skips=notice.settings.get("checkpoint.resumed_skips", [])).skips_before


def _needed_checkpoints(notice: Notice, effects: Sequence[rule.Effect]) -> set[CheckpointId]:
    """Return those with which the present run and the next one begin. After a rollback, given-up ones are newer."""
    needed = set()
    if (commit := notice.settings.get("checkpoint.resume_commit")) is not None:
        needed.add(CheckpointId(notice.settings.get("checkpoint.resume_timeline") or 0, commit))
    for effect in effects:
        if isinstance(effect, rule.Switch):
            with contextlib.suppress(ValueError):  # another lab may name any numbers
                needed.add(CheckpointId(effect.checkpoint.timeline, effect.checkpoint.commit))
    return needed


def _has_other_labs(charters: Sequence[Charter]) -> bool:
    """Whether labs have come or gone, or have had only one cut, so that a checkpoint may not suit every majority."""
    return any((one.trustees, one.seats) != (charters[0].trustees, charters[0].seats) for one in charters)

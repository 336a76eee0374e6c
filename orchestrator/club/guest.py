"""A guest's side of a club: it waits for the club's run, applies to the host, and makes the config of its site."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace

from rich.console import Console

from actors.participant.storage.state_dir import DECLARED_BOX, NOTICE
from actors.transport.security.credentials import RunCrypto
from checkpoint.format.errors import StoreError
from checkpoint.sealing.format.charter import Charter, machine_code
from orchestrator.club.backup import remember_command
from orchestrator.club.duties import TICK_S, Duties
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.lab_seats import seated
from orchestrator.club.folder.moved_relay import MovedRelay
from orchestrator.club.folder.settings import kept_url, with_club_store
from orchestrator.club.folder.start import RESTART_S, TO_CONFIRM, printable, start_lines, take_over_folder
from orchestrator.club.folder.state_disk import place_state
from orchestrator.club.folder.stored_state import (
    StoredState,
    keep_notice,
    mark_finished,
    newest_timeline,
    standing_of,
)
from orchestrator.club.formats.notice import Application, Correction, Notice, write_founders
from orchestrator.club.formats.versions import DraftedRun
from orchestrator.club.job_end import REMOVED_JOB, awaits_continuation, note_continuation, nothing_left, tell_of_end
from orchestrator.club.life import events as life
from orchestrator.club.life.driver import LifeDriver
from orchestrator.club.life.events import Answer
from orchestrator.club.life.guest_life import REMOVED, GuestLife
from orchestrator.club.log.club_log import ClubLog
from orchestrator.club.log.head import current_notice
from orchestrator.club.network.asking import ask_all, correct
from orchestrator.club.network.port import with_ports
from orchestrator.club.people.governance import PROMPT, Governance, show, take_answer
from orchestrator.club.people.routine import ask_to_serve
from orchestrator.club.switching.last_labs import missed_end
from orchestrator.club.system import SYSTEM, System
from orchestrator.club.versions.room import room_for_training
from orchestrator.club.versions.shared_text import with_shared_tokens
from orchestrator.config.given import from_argument
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.tickets.guest_store import RESUME, URL, with_store_if_there
from orchestrator.tickets.joining.background import Waiting
from orchestrator.tickets.joining.clock import logging_failures
from orchestrator.tickets.joining.role import NothingToDoError, RunEnded
from orchestrator.tickets.joining.ticket_config import (
    WHAT_IS_SENT,
    greeter,
    is_void,
    known_addresses,
    with_corpus_if_there,
)
from orchestrator.tickets.ticket import Ticket
from orchestrator.trustees.members import member_key
from sharding.local_config import TRAINING_SPLITS

ASK_S = 1.0
NEXT_RUN = "the club is starting its next run"


def asked_to_dial_back(ticket: Ticket, answered_at: str) -> list[str]:
    """Return the addresses of those who can show that others reach this machine, given where a member has answered.

    A ticket's second address is the host's in its home network. That the host can connect back there says nothing
    about friends elsewhere, so a guest in that network advertises no address.
    """
    at_home = [address for _, address in ticket.addresses[1:]]
    return [answered_at] if answered_at and answered_at not in at_home else []


class GuestCommand:
    """Carries out the effects of `GuestLife`. Its methods raise ValueError and OSError.

    Args:
        ticket: with which the guest has come.
        settings: of this machine, as `key=value`.
        waiting: has the guest's folder, which this process has locked.
        console: for the person.
        system: of this machine.
        check_block: raises ConfigError unless the person lets the run of a config use its custom block.
    """

    def __init__(
        self,
        ticket: Ticket,
        settings: Sequence[str],
        waiting: Waiting,
        console: Console,
        system: System = SYSTEM,
        check_block: Callable[[RunConfig], None] = lambda config: None,
    ) -> None:
        self.ticket = ticket
        self.settings = settings
        self.waiting = waiting
        self.console = console
        self._system = system
        self._check_block = check_block
        self._folder = waiting.folder
        self._greeter = greeter(ticket, self._folder)
        self._own = system.ticket_config(ticket, self._folder, settings)
        self._addresses = [*known_addresses(ticket, self._folder, self._own.mesh), *with_ports(self._own.mesh.relays)]
        self._say = console.print
        self._driver = LifeDriver(GuestLife(), self._execute, system.clock.monotonic)
        self._duties = Duties(self._folder, self._say, self._own.limits, system.clock, system.network)
        self._look = logging_failures(self._duties.look, "duties")
        self._applied: tuple[Answer | None, bytes] = None, b""
        self._started: life.StartRun | None = None
        self._stop: Callable[[], None] | None = None
        """The function that stops the guest's run, while it lasts."""
        self._restarts = False
        self._charters: tuple[Charter, ...] = ()
        self._asked = ""
        """The code of the list of founders that the person has been shown."""
        self._is_prompting = False
        self._calm_until = system.clock.monotonic() + RESTART_S * system.is_restarted

    @contextlib.contextmanager
    def site(self) -> Iterator[RunConfig]:
        """Wait until a run can start, and yield its config. `tessera leave` ends the wait with KeyboardInterrupt."""
        by_user = not self._system.is_restarted
        if by_user and self.ticket.voucher.key:  # a former host has no ticket
            remember_command(self._folder, ["join", self.ticket.encode(), *self.settings])
        take_over_folder(self._folder, self._say, self._system.clock)
        place_state(self._folder, self._own.limits.state_dir)
        if not (self._folder / NOTICE).exists():
            own = machine_code(self._greeter.identity.peer_id)
            self._say(f"The code of this machine is {own}. A trustee may ask you for it, to admit you.")
        notice, answer = self.await_start()
        try:
            if is_void(self._greeter.identity, notice.run_id):
                raise ConfigError(f"This ticket is of a former host of {notice.run_id}. Ask {notice.host} for another.")
            config = self.config(notice, answer.decision if answer else "")
            for line in start_lines(
                config, notice, self.ticket.name, is_restarted=not by_user, charters=self._charters
            ):
                self._say(line)
            if by_user:
                self._say(WHAT_IS_SENT)
            accepting = asked_to_dial_back(self.ticket, answer.address if answer else "")
            with self._system.advertised(config, self.settings, self._greeter, accepting, self.console) as config:
                yield with_corpus_if_there(config, self.console)
        except ConfigError as error:  # the host is to hear why this machine's participant has not started
            self._driver.tell(RunEnded("failed", failure=str(error)))
            raise

    @contextlib.contextmanager
    def watching(self, stop: Callable[[], None], steps: Callable[[], int] = int) -> Iterator[None]:
        """Do the guest's duties while the run lasts, and call `stop` if the club turns out to be in a later one."""
        system = self._system
        self._stop = stop
        ticks_with_host = 0

        def tick() -> list[life.Event]:
            # A host who is in this run has not begun another one. So her presence counts as progress, like a step.
            nonlocal ticks_with_host
            if self._charters and system.is_voting(self._charters[-1].host):
                ticks_with_host += 1
            return [life.Tick(steps() + ticks_with_host, self._duties.entry)]

        def do_duties() -> None:
            self._duties.look(self._addresses, has_run=True, is_paced=True)

        try:
            with (
                system.repeating(system.on_changes(self._duties.folders, do_duties), TICK_S, "duties"),
                self._driver.in_background(tick, system.repeating),
            ):
                yield
        finally:
            self._stop = None

    def ended(self, end: RunEnded) -> bool:
        """Store how the run has ended, and return whether the command has to start again."""
        self._driver.tell(end)
        return self._restarts

    def await_start(self) -> tuple[Notice, Answer | None]:
        """Wait without a limit for a notice with founders. A stored one counts while nobody answers.

        Raises ConfigError if the host refuses this machine, and OSError.
        """
        standing = self._inspect()
        job = self._system.place.job
        continues = standing.notice is not None and awaits_continuation(self._folder, job, standing.notice)
        club = ClubFolder.at(self._folder) if standing.has_finished else None
        guest_life = GuestLife(is_job=bool(job), continues=continues, is_left_out=bool(club and missed_end(club)))
        self._driver = LifeDriver(guest_life, self._execute, self._system.clock.monotonic)
        self._driver.tell(life.Inspected(standing))
        while (started := self._started) is None:
            self._driver.tell(life.Tick())
        self._started = None
        self.waiting.note("")
        return started.notice, started.answer

    def _execute(self, effect: life.Effect) -> life.Event | None:
        match effect:
            case life.Inspect():
                return life.Inspected(self._inspect())
            case life.Ask(draft):
                self._system.gathering_for(DraftedRun(draft.notice.number, draft.notice.versions) if draft else None)
                return self._ask(draft)
            case life.Confirm():
                self._confirm()
                return life.Inspected(self._inspect())
            case life.ServeWithoutHost():
                with contextlib.suppress(StoreError):  # this guest may have no key for the club's bucket
                    club = self._club()
                    if (after := ask_to_serve(club, ClubLog(self._folder, club.state()))) is not None:
                        return life.Derived(after.notice, after.run.encode())
            case life.Correct(address, has_decided, failure):
                shown = Correction((self._folder / NOTICE).read_text(), has_decided, failure)
                correct(self._greeter, address, shown, self._system.network)
            case life.Keep(notice, signed):
                keep_notice(self._folder, self._folder / self.ticket.name, notice, signed)
                self._charters = max(self._charters, notice.charters, key=len)
            case life.MarkFinished(notice):
                mark_finished(self._folder, notice)
                tell_of_end(self._folder, notice, self._system)
            case life.EndJob(is_removed):
                raise NothingToDoError(REMOVED_JOB if is_removed else nothing_left(self._folder))
            case life.Wait(reason):
                self.waiting.wait(self._why_waiting(reason), ASK_S)
            case life.StartRun():
                self._started = effect
            case life.StopRun() if self._stop is not None:
                self._stop()
            case life.End(restarts):
                self._restarts = restarts
            case life.Say(text):
                self._say(printable(text))
        return None

    def _ask(self, draft: Answer | None) -> life.Answered:
        """Ask for notices. Without a run the guest also exchanges mail, which another thread does during one."""
        reached: list[str] = []
        request = self._request(draft)
        applies_at = draft.address if draft else ""
        network = self._system.network
        answers = ask_all(self._greeter, self._addresses, request, self._charters, network, reached.append, applies_at)
        for address in reached:
            self._duties.courier.reached(address)
        if self._stop is None:
            self._look(sorted(reached), is_paced=True)
        return life.Answered(answers, self._inspect())

    def _inspect(self) -> StoredState:
        notice = current_notice(self._folder, self._greeter.identity.ca_path.read_bytes())
        standing = standing_of(self._folder, self._folder / self.ticket.name, notice)
        if notice is not None:
            self._charters = standing.charters
            learned = (*notice.contacts, *(address for one in standing.charters[-1:] for address in one.contacts))
            self._addresses = list(MovedRelay.read(self._folder).applied_to([*self._addresses, *learned]))
        return standing

    def _club(self) -> ClubFolder:
        club = ClubFolder.at(self._folder)
        assert club is not None
        return club

    def _confirm(self) -> None:
        """Show the founders once. The answer may come here, from her page or from another terminal."""
        for question in Governance(self._club()).questions():
            if self._asked != question.code:
                self._asked = question.code
                self._is_prompting = show(question, self.console)
                if self._is_prompting:
                    self.console.print(PROMPT, end="")
            elif self._is_prompting:
                self._is_prompting = not take_answer(question, self.console, ASK_S)
            elif (self._folder / DECLARED_BOX).exists():
                command = f"tessera join --approve {self.ticket.run_id}"
                self.waiting.wait(f"this lab has yet to approve the run, with `{command}`", ASK_S)
            else:
                self.waiting.wait(TO_CONFIRM, ASK_S)

    def _request(self, draft: Answer | None) -> bytes:
        """Return this machine's application to a notice, for which it is measured once."""
        if draft is None:
            return b""
        if self._applied[0] is not draft:
            if (job := self._system.place.job) and (stored := self._inspect().notice) is not None:
                note_continuation(self._folder, job, stored)
            logging_failures(self._duties.carry_all, "duties")([draft.address])
            self._applied = draft, self._application(draft).to_bytes()
        return self._applied[1]

    def _why_waiting(self, reason: str) -> str:
        """Between two runs, the host's port is closed and members are missing, although nobody is off."""
        if reason != REMOVED and self._system.clock.monotonic() < self._calm_until:
            return NEXT_RUN
        return printable(reason) or self._why_unreachable()

    def _why_unreachable(self) -> str:
        charter = next(reversed(self._charters), None)
        host = charter.host if charter else self.ticket.addresses[0][0]
        address = charter.contacts[0] if charter and charter.contacts else self._addresses[0]
        (address,) = MovedRelay.read(self._folder).applied_to([address])
        cause = self._system.why_unreachable(self._greeter, address)
        return f"{host}, who hosts {self.ticket.run_id}, is not at {address} now{f' ({cause})' if cause else ''}"

    def _application(self, answer: Answer) -> Application:
        """Measure this machine and its uplink. Raises ConfigError if it could not build a stage."""
        config = self.config(answer.notice)
        name = self.ticket.name
        if config.site.trains and config.model.is_pretrained and not config.model.pretrained:
            raise ConfigError(
                f"The model that {self.ticket.run_id} starts from is a folder on the machine of {answer.notice.host}: "
                "get a copy of it, and add its path to this command, as in model.pretrained=./model."
            )
        offer = self._system.offer(config, name)
        is_cut = config.checkpoint.resumed is not None  # the stages stay as they are
        if not is_cut and (up_mbps := self._system.uplink_mbps(self._greeter, answer.address)):
            offer = replace(offer, up_mbps=min(up_mbps, offer.up_mbps or up_mbps))
        credential = RunCrypto(self._greeter.identity, self.ticket.run_id).credential
        timeline = newest_timeline(self._folder)
        if (stored := self._inspect().notice) is not None and stored.founders:  # its votes must not pass for new ones
            timeline = max(timeline, stored.first_timeline)
        if stored is not None and stored.fallback is not None:  # nor those of the run that has served it meanwhile
            timeline += 1
        room = room_for_training(self._folder, stored, self._own.limits.disk_gb)
        return Application(credential.hex(), str(member_key(name).key.public), offer, timeline, room)

    def config(self, notice: Notice, decision: str = "") -> RunConfig:
        """Return the config of this machine's site, with what a notice decides. Raises ConfigError, OSError."""
        founds = any(one.peer_id == self._greeter.identity.peer_id for one in notice.founders)
        decision = "" if founds else decision
        ticket = replace(self.ticket, settings=notice.settings, data=notice.data, decision=decision, s3=notice.s3)
        known = [address for _, address in ticket.addresses]
        moved = MovedRelay.read(self._folder)
        relays = list(moved.applied_to([*notice.relays, *with_ports(self._own.mesh.relays)]))
        learned = [(notice.host, one) for one in dict.fromkeys([*notice.contacts, *relays]) if one not in known]
        ticket = replace(ticket, addresses=(*ticket.addresses, *learned))
        of_host = [*notice.local_settings, *[f"serve.chat_tokens={notice.chat_tokens}"] * bool(notice.chat_tokens)]
        to_serve = [f"local.{name}=1" for name in TRAINING_SPLITS] if notice.serves else []
        config = self._system.ticket_config(ticket, self._folder, [*of_host, *self.settings, *to_serve])
        given = [key for setting in self.settings for key in from_argument(setting)]
        config = seated(config, notice, ticket.name, given, self._system.free_memory)
        self._check_block(config)
        if founds:
            write_founders(self._folder, notice)
        if config.checkpoint.keepers:
            url = kept_url(self._folder)
        else:
            place = {URL: notice.settings.get(RESUME if notice.serves else URL, "")}
            url = with_store_if_there(config, place, ticket.name, self._say).checkpoint.url
        contacts = list(moved.applied_to(config.mesh.contacts))
        mesh = replace(config.mesh, joins=not founds, relays=relays, contacts=contacts)
        return with_shared_tokens(replace(with_club_store(config, notice, url), mesh=mesh), self._folder, notice)

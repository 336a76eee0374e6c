"""`tessera join` with the ticket of a hosted training: waits for the host's notice, and takes part as that says."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial

from rich.console import Console

from actors.limits.allowance import Allowance
from actors.participant.storage.state_dir import NOTICE
from actors.transport.security.credentials import RunCrypto
from checkpoint.format.errors import StoreError
from checkpoint.sealing.charter import Charter, machine_code
from checkpoint.storage.store import Store
from orchestrator.cli.joining.join import (
    WHAT_IS_SENT,
    How,
    advertised,
    greeter,
    joining_config,
    known_addresses,
    prepare,
    with_corpus_if_there,
)
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.doctor.command import check_before_joining
from orchestrator.doctor.greeting import greet_all
from orchestrator.doctor.path import measure_speed
from orchestrator.hosting.backup import remember_command
from orchestrator.hosting.duties import doing_duties
from orchestrator.hosting.folder.club_folder import ClubFolder
from orchestrator.hosting.folder.settings import kept_url, with_club_store
from orchestrator.hosting.folder.start import printable, start_lines, take_over_folder
from orchestrator.hosting.folder.stored_state import FINISHED as FINISHED
from orchestrator.hosting.folder.stored_state import (
    StoredState,
    is_unconfirmed,
    keep_notice,
    mark_finished,
    newest_timeline,
    standing_of,
)
from orchestrator.hosting.formats.notice import Application, Correction, Notice, stored_notice, write_founders
from orchestrator.hosting.life import events as life
from orchestrator.hosting.life.driver import LifeDriver
from orchestrator.hosting.life.events import Answer
from orchestrator.hosting.life.guest_life import UNFINISHED_S as UNFINISHED_S
from orchestrator.hosting.life.guest_life import GuestLife
from orchestrator.hosting.network.asking import ask_all, correct
from orchestrator.hosting.network.port import with_ports
from orchestrator.hosting.people.governance import Governance, ask
from orchestrator.hosting.versions.fallback import ending_of
from orchestrator.hosting.versions.shared_text import with_shared_tokens
from orchestrator.joining.background import (
    STARTED_AGAIN,
    Waiting,
    comes_back,
    service_unit,
    start_again,
    start_in_background,
)
from orchestrator.member_page.page import MemberPage
from orchestrator.member_page.server import RunNow
from orchestrator.output.standard_streams import finish_output
from orchestrator.planning.offers import own_offer
from orchestrator.run.interrupts import INTERRUPTED, end_with_terminal, sigterm_raises
from orchestrator.run.local.join_lock import only_join
from orchestrator.run.local.sleep import WorkClock
from orchestrator.run.participants.guest_store import RESUME, URL, with_store_if_there
from orchestrator.run.participants.tickets import Ticket
from orchestrator.trustee.members import member_key
from orchestrator.trustee.stored_runs import StoredRuns
from tessera import runs
from tessera.consent import check_consent

ASK_S = 1.0


def join_hosted(
    ticket: Ticket, settings: Sequence[str], how: How, command_line: str, console: Console, block: str = ""
) -> int:
    """Take part in a hosted training, and return the exit code. Arguments and errors are those of `join_run`."""
    folder = prepare(ticket)
    by_user = STARTED_AGAIN not in os.environ
    config = joining_config(ticket, folder, settings)
    if how is How.SERVICE:
        sys.stdout.write(service_unit(ticket.run_id))
        return 0
    with only_join(folder, by_user=by_user) as note:
        if by_user:
            check_before_joining(config, console)
        if by_user and ticket.voucher.key:  # a former host has no ticket
            remember_command(folder, ["join", ticket.encode(), *settings])
        if how is How.HERE:
            return HostedJoin(ticket, settings, block, Waiting(folder, note, console), console).take_part(command_line)
    return start_in_background(ticket.run_id, ticket.name, console)


def asked_to_dial_back(ticket: Ticket, answered_at: str) -> list[str]:
    """Return the addresses of those who can show that others reach this machine, given where a member has answered.

    A ticket's second address is the host's in its home network. That the host can connect back there says nothing
    about friends elsewhere, so a guest in that network advertises no address.
    """
    at_home = [address for _, address in ticket.addresses[1:]]
    return [answered_at] if answered_at and answered_at not in at_home else []


@dataclass
class HostedJoin:
    """One command of a guest, whose folder this process has locked. It carries out the effects of `GuestLife`."""

    ticket: Ticket
    settings: Sequence[str]
    """Of this machine, as `key=value`."""
    block: str
    """The name of an own block that the run may use on this machine."""
    waiting: Waiting
    console: Console

    def __post_init__(self) -> None:
        self._folder = self.waiting.folder
        self._greeter = greeter(self.ticket, self._folder)
        self._own = joining_config(self.ticket, self._folder, self.settings)
        self._addresses = known_addresses(self.ticket, self._folder, self._own.mesh)
        self._addresses += with_ports(self._own.mesh.relays)
        self._say = partial(self.console.print, highlight=False, markup=False, soft_wrap=True)
        self._driver = LifeDriver(GuestLife(), self._execute)
        self._applied: tuple[Answer | None, bytes] = None, b""
        self._started: life.StartRun | None = None
        self._stop: Callable[[], None] = lambda: None
        self._restarts = False
        self._charters: tuple[Charter, ...] = ()
        self._asked = ""
        """The code of the list of founders that the person has been shown."""

    def take_part(self, command_line: str) -> int:
        """Work until this machine goes away, and return the exit code. A later notice starts the command again."""
        end_with_terminal()
        by_user = STARTED_AGAIN not in os.environ
        with sigterm_raises(), MemberPage(self._folder, self._own, self.console, announces=by_user) as page:
            take_over_folder(self._folder, self._say)
            if not (self._folder / NOTICE).exists():
                own = machine_code(self._greeter.identity.peer_id)
                self._say(f"The code of this machine is {own}. A friend may ask you for it, to admit you.")
            self.waiting.until_allowed(Allowance(self._own.limits, self._folder))
            notice, answer = self.await_start()
            with self._reporting_refusals():
                config = self.config(notice, answer.decision if answer else "")
            clock = WorkClock()
            for line in start_lines(config, notice, self.ticket.name, is_restarted=not by_user):
                self._say(line)
            if by_user:
                self._say(WHAT_IS_SENT)
            watcher = runs.command_watcher(config, self.console)
            self._stop = watcher.stop
            page.run_now = lambda: RunNow.of(watcher.telemetry)
            accepting = asked_to_dial_back(self.ticket, answer.address if answer else "")
            with (
                self._reporting_refusals(),
                advertised(config, self.settings, self._greeter, accepting, self.console) as config,
                self._driver.in_background(lambda: [life.Tick(watcher.steps)]),
                doing_duties(self._folder, notice, self._say, config.limits),
            ):
                code = runs.run("join", with_corpus_if_there(config, self.console), command_line, self.console, watcher)
        failure = "" if watcher.trains else watcher.failure
        self._driver.tell(life.RunEnded(runs.OUTCOMES[code], INTERRUPTED.is_set(), watcher.damaged, failure))
        goes_on = self._restarts and not (code == 0 and config.model.block)  # such a model cannot be served
        if goes_on or comes_back(self._folder, runs.OUTCOMES[code], clock.awake_s, has_slept=clock.has_slept):
            finish_output(self.console)
            start_again()
        return code

    @contextlib.contextmanager
    def _reporting_refusals(self) -> Iterator[None]:
        """Let the host hear of an error that ends this command before its participant has started."""
        try:
            yield
        except ConfigError as error:
            self._driver.tell(life.RunEnded("failed", failure=str(error)))
            raise

    def await_start(self) -> tuple[Notice, Answer | None]:
        """Wait without a limit for a notice with founders. A stored one counts while nobody answers.

        Raises ConfigError if the host refuses this machine, and OSError.
        """
        self._driver = LifeDriver(GuestLife(), self._execute)
        self._driver.tell(life.Inspected(self._inspect()))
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
                return life.Answered(ask_all(self._greeter, self._addresses, self._request(draft), self._charters))
            case life.Confirm():
                self._confirm()
                return life.Inspected(self._inspect())
            case life.ServeWithoutHost():
                return life.Answered(self._without_host())
            case life.Correct(address, has_decided, failure):
                correct(self._greeter, address, Correction((self._folder / NOTICE).read_text(), has_decided, failure))
            case life.Keep(notice, signed):
                keep_notice(self._folder, self._folder / self.ticket.name, notice, signed)
                self._charters = notice.charters
            case life.MarkFinished(notice):
                mark_finished(self._folder, notice)
            case life.Wait(reason):
                self.waiting.wait(printable(reason) or self._why_unreachable(), ASK_S)
            case life.StartRun():
                self._started = effect
            case life.StopRun():
                self._stop()
            case life.End(restarts):
                self._restarts = restarts
            case life.Say(text):
                self._say(printable(text))
        return None

    def _inspect(self) -> StoredState:
        notice = stored_notice(self._folder, self._greeter.identity.ca_path.read_bytes())
        standing = standing_of(self._folder, self._folder / self.ticket.name, notice)
        if notice is not None:
            self._charters = notice.charters
            learned = (*notice.contacts, *(address for one in standing.charters[-1:] for address in one.contacts))
            self._addresses = list(dict.fromkeys([*self._addresses, *learned]))
        return standing

    def _club(self) -> ClubFolder:
        notice = self._inspect().notice
        assert notice is not None
        return ClubFolder(self._folder, notice)

    def _confirm(self) -> None:
        for question in Governance(self._club()).questions():
            if self._asked != question.code:
                self._asked = question.code
                ask(question, self.console)
            elif is_unconfirmed(self._folder, self._club().notice):
                self.waiting.wait("you have yet to confirm the founders with `tessera trustee approve`", ASK_S)

    def _without_host(self) -> tuple[Answer, ...]:
        club = self._club()
        try:
            ending = ending_of(club.notice, StoredRuns(Store.open(club.url)))
        except StoreError:  # this guest may have no key for the club's bucket
            return ()
        if ending is None:
            return ()
        signed = ending.added_to((self._folder / NOTICE).read_bytes())
        return (Answer("", Notice.parse(signed, self._greeter.identity.ca_path.read_bytes()), signed, ""),)

    def _request(self, draft: Answer | None) -> bytes:
        """Return this machine's application to a notice, for which it is measured once."""
        if draft is None:
            return b""
        if self._applied[0] is not draft:
            self._applied = draft, self._application(draft).to_bytes()
        return self._applied[1]

    def _why_unreachable(self) -> str:
        (found,) = greet_all(self._greeter, self._addresses[:1])
        cause = f" ({found.text})" if found.remedy else ""
        return f"{self.ticket.addresses[0][0]}, who hosts {self.ticket.run_id}, is not at {found.about} now{cause}"

    def _application(self, answer: Answer) -> Application:
        """Measure this machine and its uplink. Raises ConfigError if it could not build a stage."""
        config = self.config(answer.notice)
        name = self.ticket.name
        if config.site.trains and config.model.is_pretrained and not config.model.pretrained:
            raise ConfigError(
                f"The model that {self.ticket.run_id} starts from is a folder on the machine of {answer.notice.host}: "
                "get a copy of it, and add model.pretrained=FOLDER to this command."
            )
        offer = own_offer(config, name)
        is_cut = config.checkpoint.resumed is not None  # the stages stay as they are
        if not is_cut and (speed := measure_speed(self._greeter, [answer.address])):
            offer = replace(offer, up_mbps=min(speed.up_mbps, offer.up_mbps or speed.up_mbps))
        credential = RunCrypto(self._greeter.identity, self.ticket.run_id).credential
        timeline = newest_timeline(self._folder)
        if (stored := self._inspect().notice) is not None and stored.founders:  # its votes must not pass for new ones
            timeline = max(timeline, stored.first_timeline)
        return Application(credential.hex(), str(member_key(name).key.public), offer, timeline)

    def config(self, notice: Notice, decision: str = "") -> RunConfig:
        """Return the config of this machine's site, with what a notice decides. Raises ConfigError, OSError."""
        founds = any(one.peer_id == self._greeter.identity.peer_id for one in notice.founders)
        decision = "" if founds else decision
        ticket = replace(self.ticket, settings=notice.settings, data=notice.data, decision=decision, s3=notice.s3)
        known = [address for _, address in ticket.addresses]
        relays = list(dict.fromkeys([*notice.relays, *with_ports(self._own.mesh.relays)]))
        learned = [(notice.host, one) for one in dict.fromkeys([*notice.contacts, *relays]) if one not in known]
        ticket = replace(ticket, addresses=(*ticket.addresses, *learned))
        of_host = [*notice.local_settings, *[f"serve.chat_tokens={notice.chat_tokens}"] * bool(notice.chat_tokens)]
        config = joining_config(ticket, self._folder, [*of_host, *self.settings])
        check_consent(config.model, self._folder, self.block, self.console)
        if founds:
            write_founders(self._folder, notice)
        if config.checkpoint.keepers:
            url = kept_url(self._folder)
        else:
            place = {URL: notice.settings.get(RESUME if notice.serves else URL, "")}
            url = with_store_if_there(config, place, ticket.name, self._say).checkpoint.url
        mesh = replace(config.mesh, joins=not founds, relays=relays)
        return with_shared_tokens(replace(with_club_store(config, notice, url), mesh=mesh), self._folder, notice)

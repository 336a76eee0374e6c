"""`tessera join` with the ticket of a hosted training: waits for the host's notice, and takes part as that says."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial

from rich.console import Console

from actors.limits.allowance import Allowance
from actors.transport.security.credentials import RunCrypto
from checkpoint.storage.atomic_file import atomic_write
from orchestrator.cli.joining.background import (
    STARTED_AGAIN,
    Waiting,
    comes_back,
    service_unit,
    start_again,
    start_in_background,
)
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
from orchestrator.hosting.asking import Answer, ask, watched
from orchestrator.hosting.member import start_lines, take_over_folder
from orchestrator.hosting.notice import Application, Notice, store_notice, stored_notice, write_founders
from orchestrator.hosting.settings import kept_url
from orchestrator.output.standard_streams import finish_output
from orchestrator.planning.offers import own_offer
from orchestrator.run.interrupts import INTERRUPTED, end_with_terminal, sigterm_raises
from orchestrator.run.local.join_lock import only_join
from orchestrator.run.local.sleep import WorkClock
from orchestrator.run.participants.guest_store import RESUME, URL, with_store_if_there
from orchestrator.run.participants.tickets import Ticket
from orchestrator.trustee.members import member_key
from tessera import runs
from tessera.consent import check_consent

FINISHED = "finished.notice"
"""In the guest's folder: the number of the notice whose training this machine has seen to its end."""
ASK_S = 1.0
UNFINISHED_S = 60.0
"""If the others go on for this long with a training that has ended here, they need this machine to end it, too."""


def join_hosted(
    ticket: Ticket, settings: Sequence[str], how: How, command_line: str, console: Console, block: str = ""
) -> int:
    """Take part in a hosted training, and return the exit code. Arguments and errors are those of `join_run`."""
    folder, by_user = prepare(ticket), STARTED_AGAIN not in os.environ
    config = joining_config(ticket, folder, settings)
    if how is How.SERVICE:
        sys.stdout.write(service_unit(ticket.run_id))
        return 0
    with only_join(folder, by_user=by_user) as note:
        if by_user:
            check_before_joining(config, console)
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
    """One command of a guest, whose folder this process has locked."""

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
        self._say = partial(self.console.print, highlight=False, markup=False, soft_wrap=True)

    def take_part(self, command_line: str) -> int:
        """Work until this machine goes away, and return the exit code. A later notice starts the command again."""
        end_with_terminal()
        with sigterm_raises():
            take_over_folder(self._folder, self._say)
            self.waiting.until_allowed(Allowance(self._own.limits, self._folder))
            notice, answer = self.await_start()
            config, clock = self.config(notice, answer.decision if answer else ""), WorkClock()
            for line in (*start_lines(config, notice, self.ticket.name), WHAT_IS_SENT):
                self._say(line)
            watcher, accepting = (
                runs.command_watcher(config, self.console),
                asked_to_dial_back(self.ticket, answer.address if answer else ""),
            )
            with (
                advertised(config, self.settings, self._greeter, accepting, self.console) as config,
                watched(self._greeter, self._addresses, notice, lambda: watcher.steps, watcher.stop) as is_replaced,
            ):
                code = runs.run("join", with_corpus_if_there(config, self.console), command_line, self.console, watcher)
        if code == 0:
            with contextlib.suppress(OSError), atomic_write(self._folder / FINISHED) as file:
                file.write(str(notice.number).encode())
        if code == 1 and (answer := ask(self._greeter, self._addresses, notice)) and answer.notice.replaces(notice):
            is_replaced.set()  # the others have refused the settings of an earlier notice
        goes_on = (is_replaced.is_set() or (code == 0 and not config.model.block)) and not INTERRUPTED.is_set()
        if goes_on or comes_back(self._folder, runs.OUTCOMES[code], clock.awake_s, has_slept=clock.has_slept):
            finish_output(self.console)
            start_again()
        return code

    def await_start(self) -> tuple[Notice, Answer | None]:
        """Wait without a limit for a notice with founders. A stored one counts while nobody answers.

        Raises ConfigError if the host refuses this machine, and OSError.
        """
        notice = stored_notice(self._folder, self._greeter.identity.ca_path.read_bytes())
        request, applied_for, unfinished_s = b"", 0, 0.0
        while True:
            answer = ask(self._greeter, self._addresses, notice, request)
            if answer is not None:
                if answer.notice.replaces(notice):
                    store_notice(self._folder, answer.signed)
                notice = answer.notice
            if notice and notice.founders and (not self._has_finished(notice) or unfinished_s >= UNFINISHED_S):
                self.waiting.note("")
                return notice, answer
            if notice and notice.founders:
                unfinished_s = unfinished_s + ASK_S if answer else 0.0
                self.waiting.wait(f"the model is trained, and {notice.host} has yet to begin serving it", ASK_S)
            elif answer is None:
                self.waiting.wait(self._why_unreachable(), ASK_S)
            elif applied_for != answer.notice.number:
                request, applied_for = self._application(answer).to_bytes(), answer.notice.number
            else:
                text = f"{answer.notice.host} gathers the members of {self.ticket.run_id}. {answer.notice.missing}"
                self.waiting.wait(text.rstrip(". "), ASK_S)

    def _has_finished(self, notice: Notice) -> bool:
        path = self._folder / FINISHED
        return path.exists() and path.read_bytes() == str(notice.number).encode()

    def _why_unreachable(self) -> str:
        (found,) = greet_all(self._greeter, self._addresses[:1])
        cause = f" ({found.text})" if found.remedy else ""
        return f"{self.ticket.addresses[0][0]}, who hosts {self.ticket.run_id}, is not at {found.about} now{cause}"

    def _application(self, answer: Answer) -> Application:
        """Measure this machine and its uplink. Raises ConfigError if it could not build a stage."""
        config, name = self.config(answer.notice), self.ticket.name
        if config.site.trains and config.model.is_pretrained and not config.model.pretrained:
            raise ConfigError(
                f"The model that {self.ticket.run_id} starts from is a folder on the machine of {answer.notice.host}: "
                "get a copy of it, and add model.pretrained=FOLDER to this command."
            )
        offer = own_offer(config, name)
        if config.site.trains and (speed := measure_speed(self._greeter, [answer.address])):
            offer = replace(offer, up_mbps=min(speed.up_mbps, offer.up_mbps or speed.up_mbps))
        credential = RunCrypto(self._greeter.identity, self.ticket.run_id).credential
        return Application(credential.hex(), str(member_key(name).key.public), offer)

    def config(self, notice: Notice, decision: str = "") -> RunConfig:
        """Return the config of this machine's site, with what a notice decides. Raises ConfigError, OSError."""
        founds = any(one.peer_id == self._greeter.identity.peer_id for one in notice.founders)
        decision = "" if founds else decision
        ticket = replace(self.ticket, settings=notice.settings, data=notice.data, decision=decision, s3=notice.s3)
        config = joining_config(ticket, self._folder, [*notice.local_settings, *self.settings])
        check_consent(config.model, self._folder, self.block, self.console)
        if founds:
            write_founders(self._folder, notice)
        if config.checkpoint.keepers:
            url = kept_url(self._folder)
        else:
            place = {URL: notice.settings.get(RESUME if notice.serves else URL, "")}
            url = with_store_if_there(config, place, ticket.name, self._say).checkpoint.url
        store = replace(config.checkpoint, url="" if notice.serves else url, resume=url if notice.serves else "")
        return replace(config, checkpoint=store, mesh=replace(config.mesh, joins=not founds))

"""The role of a stranger's machine in an open run: it queues at a door, works, and returns until the run is finished.

Its folder has the contributor's public name. Each start of the run gives the machine a new ticket, and so a new
subfolder for its participant, while limits, traffic and credit stay where they are.
"""

from __future__ import annotations

import contextlib
import hashlib
import shlex
import shutil
import threading
import traceback
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from pydantic import TypeAdapter

from actors.limits.allowance import DISMISSED, LEAVE, LEFT_FOR_LIMIT, Allowance
from actors.steps.consensus.contributors import MachineName
from actors.transport.security.identity import Identity
from actors.transport.security.vouchers import Voucher
from checkpoint.storage.atomic_file import atomic_write
from orchestrator.config.given import from_argument
from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.environment.output.files import write_atomic
from orchestrator.open_run.admission.client import DoorClient
from orchestrator.open_run.admission.messages import Terms
from orchestrator.open_run.contributor.cards import Share, equal_share, own_share, start_cards, usable_cards, with_card
from orchestrator.open_run.contributor.display import Standing, standing_line
from orchestrator.open_run.contributor.door_queue import RETRY_S, DoorQueue
from orchestrator.open_run.contributor.minimums import (
    Machine,
    contributor_config,
    costs,
    fitting_settings,
    measure,
    shortfalls,
)
from orchestrator.open_run.migrations.contributor_folders import take_over_former_folders
from orchestrator.tickets.joining.background import Waiting
from orchestrator.tickets.joining.last_join import remember_join, remembered_settings
from orchestrator.tickets.joining.process_system import ProcessSystem
from orchestrator.tickets.joining.role import RunEnded, StartOverError
from orchestrator.tickets.joining.system import RunningSystem
from orchestrator.tickets.joining.ticket_config import REPORTS
from orchestrator.tickets.joining.ticket_holder import joined_site
from orchestrator.tickets.ticket import Ticket

NEWS_S = 15.0
"""The seconds between two requests to a door while this machine works."""
MAX_FAILURES = 5
STEADY_S = 600.0
"""The command ends after `MAX_FAILURES` participants in a row that have each ended sooner, in one start of the run."""
SERVICE_PAUSE_S = 900.0
"""A service does not end for such failures, or for a minimum that it misses. It tries again after this time."""
ATTEMPTS = "attempts.json"
MEASURED = "machine.json"
"""The file with what was measured, since a command that starts again does not measure."""


@dataclass(frozen=True)
class Attempts:
    """What the next process of the command has to know of this one."""

    start: str = ""
    """The start of the run for which the folder has a participant."""
    failures: int = 0
    """The participants in a row that have ended early in that start."""


_ATTEMPTS = TypeAdapter(Attempts)
_MACHINE = TypeAdapter(Machine)


def limits_config(settings: Sequence[str]) -> RunConfig:
    """Return a config with this machine's limits and proxy, which hold before any door is asked. Raises ConfigError."""
    own = ("limits.", "mesh.proxy")
    return load(None, [text for text in settings if all(key.startswith(own) for key in from_argument(text))])


class ContributorRole:
    """A `CheckedRole`. Its waits raise what those of `DoorQueue` do.

    Args:
        client: asks the doors for this machine.
        settings: this machine's own, as `key=value`.
        waiting: has the locked folder and the terminal.
        system: this machine.
        block: the custom parts whose code the user allows to run here, separated by commas.
    """

    def __init__(
        self, client: DoorClient, settings: Sequence[str], waiting: Waiting, system: ContributorSystem, block: str = ""
    ) -> None:
        self.queue = DoorQueue(client, waiting, system.clock, system.has_finished)
        self._client = client
        self._settings = settings
        self._waiting = waiting
        self._folder = waiting.folder
        self._system = system
        self._block = block
        self._notify = waiting.console.print
        self._attempts = Attempts()
        with contextlib.suppress(OSError, ValueError):
            self._attempts = _ATTEMPTS.validate_json((self._folder / ATTEMPTS).read_bytes())
        if not system.is_restarted:  # its person may have repaired the machine
            self._attempts = Attempts(self._attempts.start)
        client.limit_mbps = limits_config(settings).limits.up_mbps
        self._share = own_share()
        self._machine: Machine | None = None
        with contextlib.suppress(OSError, ValueError):
            self._note_machine(_MACHINE.validate_json((self._folder / MEASURED).read_bytes()))
        self._began = 0.0
        self._is_void = False

    def check(self) -> None:
        """Say what joining costs, and measure this machine. Raises ConfigError, which says what it lacks."""
        client = self._client
        console = self._waiting.console
        self._notify(
            f"You contribute to {client.line.run_id} as {client.name}, which is public. To get the credit of another "
            f"machine too, copy {shlex.quote(str(client.account.key_path))} there, and name it with --account."
        )
        earlier = remembered_settings(self._folder)
        if self._share is None:  # the first wait may be long already
            remember_join(self._folder, client.line.encode(), self._settings)
        terms = self.queue.terms()
        try:
            config = contributor_config(client.line, client.name, terms, self._folder, self._own_settings)
        except ConfigError:  # or each later command without arguments would repeat the slip
            remember_join(self._folder, client.line.encode(), earlier)
            raise
        self._system.check_block(config, self._folder, self._block, console)
        self._system.check_machine(config, console, is_guest=True)
        self._await_minimums(config, terms)
        self._choose_cards(config, terms, say=self._notify)
        if sentence := costs(config, terms):
            self._notify(sentence)
        if page := Standing.read(self._folder).page:
            self._notify(f"The run's page: {page}")
        self._notify("From now on, `tessera join` without arguments brings you back.")

    def _await_minimums(self, config: RunConfig, terms: Terms) -> None:
        """A service starts with the machine, when a game or an upload may be using what the run needs."""
        while True:
            machine = self._system.measure(config, self.queue.uplink_mbps(terms.min_up_mbps))
            machine = replace(machine, down_mbps=self.queue.down_mbps)
            self._notify(machine.sentence)
            missed = "; and ".join(shortfalls(config, terms, self._note_machine(machine), self._settings))
            if not missed:
                return
            if not self._system.is_service:
                raise ConfigError(f"Run {self._client.line.run_id} cannot use this machine: {missed}.")
            self._waiting.wait(f"run {self._client.line.run_id} cannot use it now: {missed}", SERVICE_PAUSE_S)

    def _note_machine(self, machine: Machine) -> Machine:
        """Keep and return this command's share of a measured machine."""
        if self._share is not None:
            machine = self._share.of(machine)
            self._client.limit_mbps = machine.up_mbps
            self._client.down_limit_mbps = machine.down_mbps
        self._machine = machine
        self._client.tflops = machine.tflops
        write_atomic(self._folder / MEASURED, _MACHINE.dump_json(machine).decode())
        return machine

    def _choose_cards(self, config: RunConfig, terms: Terms, say: Callable[[str], None]) -> list[int]:
        """Return the cards that get a seat each; none if there is nothing to divide."""
        machine = self._machine
        if machine is None or len(machine.free.gpus) < 2 or config.local.world_size > 1:
            return []
        cards, limit = usable_cards(config, terms, machine, self._settings)
        why = f"There is no room for more in {limit}." if limit else "limits.cards=1 would use only one."
        say(f"It uses {len(cards)} of its {len(machine.free.gpus)} GPUs, each with a seat of its own. {why}")
        return cards

    def _start_cards(self) -> None:
        client = self._client
        machine = self._machine
        if self._share is not None or machine is None or len(machine.free.gpus) < 2:
            return
        terms = self.queue.terms()
        config = contributor_config(client.line, client.name, terms, self._folder, self._own_settings)
        if cards := self._choose_cards(config, terms, say=lambda text: None):
            self._share = equal_share(machine, len(cards))
            block = ["--allow-block", self._block] if self._block else []
            self._system.start_cards(self._folder, cards, self._share, [client.line.encode(), *self._settings, *block])
            self._note_machine(with_card(machine, cards[0]))

    def _fitted(self, ticket: Ticket) -> RunConfig:
        """Return a ticket's config with the settings that fit. A resume may have changed what the run needs."""
        config = self._system.ticket_config(ticket, self._folder, self._own_settings)
        if self._machine is None or self._attempts.failures > 1:  # another program may have taken the memory
            machine = self._system.measure(config, self._machine.up_mbps if self._machine else 0.0)
            self._note_machine(replace(machine, down_mbps=self._machine.down_mbps if self._machine else 0.0))
        assert self._machine is not None
        if fitting_settings(config, self._machine, self._settings) is None:
            self._await_minimums(config, self.queue.terms())
        if not (chosen := fitting_settings(config, self._machine, self._settings)):
            return config
        self._notify(f"To fit into its memory, this machine uses {' '.join(chosen)}.")
        return self._system.ticket_config(ticket, self._folder, [*chosen, *self._own_settings])

    @contextlib.contextmanager
    def site(self) -> Iterator[RunConfig]:
        """Queue until a founder accepts this machine's ticket, and yield the config of its participant."""
        system = self._system
        self._start_cards()
        while True:
            ticket = self.admitted()
            config = self._fitted(ticket)
            system.check_block(config, self._folder, self._block, self._waiting.console)
            try:
                accepting = system.accepting(ticket, self._folder, config.mesh)
                break
            except ConfigError as error:
                self._fail(str(error))
        with joined_site(ticket, config, self._settings, accepting, self._waiting, system, self._client.name) as config:
            yield config

    def admitted(self) -> Ticket:
        """Wait for a ticket, and give the participant's subfolder its key and its certificate."""
        failures = self._attempts.failures
        if failures:
            pause_s = RETRY_S * 2**failures / 4 if failures < MAX_FAILURES else SERVICE_PAUSE_S
            self._waiting.wait("it is out of the run for now, and will queue again", pause_s)
        allowance = Allowance(limits_config(self._own_settings).limits, self._folder)
        while True:
            self._waiting.until_allowed(allowance)
            answer = self.queue.admission()
            if not allowance.reason(datetime.now()):  # its hours may have ended in the queue
                break
        ticket = Ticket.decode(answer.ticket)
        if MachineName.parse(ticket.name) is None or ticket.run_id != self._client.line.run_id:
            raise ConfigError(
                "The admission server has sent a ticket for something else than this line. Tell the run's owner."
            )
        _delete_earlier_starts(self._folder, ticket, answer.start, self._attempts.start)
        if answer.start != self._attempts.start:
            self._store(Attempts(answer.start))
        certify(self._folder / ticket.name, ticket, self._client.machine)
        self._began = self._system.clock.monotonic()
        self._is_void = False
        return ticket

    @contextlib.contextmanager
    def watching(self, stop: Callable[[], None], steps: Callable[[], int]) -> Iterator[None]:
        """Follow her credit, and call `stop` after a resume: the participant would wait for its founders for ever."""

        def ask_for_news() -> None:
            if self.is_void():
                stop()
            elif self.queue.dismissal and not (self._folder / DISMISSED).exists():
                self._notify(f"This machine ends its round, keeps its credit and queues again: {self.queue.dismissal}.")
                (self._folder / DISMISSED).touch()

        try:
            with self._system.repeating(ask_for_news, NEWS_S, "news of the admission server"):
                yield
        except (ValueError, OSError) as error:  # such as a port that another program has taken meanwhile
            self._fail(str(error))
            raise StartOverError from error
        except Exception as error:  # a bug may be rare, and nobody is there to repeat the command
            self._fail(traceback.format_exc())
            raise StartOverError from error

    @property
    def start(self) -> str:
        """The start of the run for which this machine has its newest ticket."""
        return self._attempts.start

    def is_void(self) -> bool:
        """Ask a door for news, and return whether the run has been resumed since the ticket was made."""
        if not self._is_void and self.queue.is_resumed(self.start):
            self._is_void = True
            self._notify(f"Run {self._client.line.run_id} has been resumed, so this machine joins it anew.")
        return self._is_void

    def ended(self, end: RunEnded) -> bool:
        """Return whether to queue again. Raises ConfigError if this machine fails again and again."""
        self._tell_credit()
        if end.outcome == "finished":
            self._notify(f"Run {self._client.line.run_id} has finished. Thank you.")
            return False
        if end.is_interrupted or (self._folder / LEAVE).exists():
            return False
        if self._is_void or (self._folder / LEFT_FOR_LIMIT).exists():
            self._store(Attempts(self._attempts.start))
        else:
            self._fail("")
        return True

    def _tell_credit(self) -> None:
        """The news that she has got while her machine worked lack its last steps."""
        is_current = self.queue.update_standing()
        line = standing_line(self._folder) or f"{self._client.name}: no credit counted yet."
        self._notify(line if is_current else f"The lab does not answer, so this may lack your last steps. {line}")

    @property
    def _own_settings(self) -> list[str]:
        """Return the user's settings, after those that suit a contributor: the lab keeps the curves."""
        defaults = [f"telemetry.output={REPORTS}/{self._folder.name}", "telemetry.wandb=disabled"]
        shared = self._share.limits(limits_config(self._settings)) if self._share else []
        return [*defaults, "telemetry.live_page=false", *self._settings, *shared]

    def _fail(self, reason: str) -> None:
        if reason:
            self._notify(reason)
        was_steady = self._system.clock.monotonic() - self._began >= STEADY_S
        failures = 0 if was_steady else self._attempts.failures + 1
        if failures >= MAX_FAILURES and not self._system.is_service:
            raise ConfigError(f"This machine has failed {failures} times to take part. The lines above say why.")
        self._store(Attempts(self._attempts.start, failures))

    def _store(self, attempts: Attempts) -> None:
        self._attempts = attempts
        write_atomic(self._folder / ATTEMPTS, _ATTEMPTS.dump_json(attempts).decode())


def certify(folder: Path, ticket: Ticket, machine: Identity) -> None:
    """Give a participant's folder a new certificate. Its key is the same under every name, as a voucher counts for one.

    The ticket of a door has no key. The door has certified the machine's own, which never leaves this process.
    """
    seed = hashlib.blake2b(machine.private_bytes, digest_size=32, person=b"participant").digest()
    identity = Identity(folder, Ed25519PrivateKey.from_private_bytes(seed))
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    with atomic_write(identity.key_path) as output:
        output.write(identity.private_pem)
    authority = x509.load_der_x509_certificate(ticket.authority).public_bytes(serialization.Encoding.PEM)
    Voucher(ticket.voucher.certificate, machine.private_bytes).redeem(identity, authority)


def _delete_earlier_starts(folder: Path, ticket: Ticket, start: str, last_start: str) -> None:
    """Delete the participants of earlier starts, whose snapshots are large, and keep that of this one."""
    for participant in folder.iterdir():
        is_current = participant.name == ticket.name and start == last_start
        if MachineName.parse(participant.name) is not None and not is_current:
            shutil.rmtree(participant, ignore_errors=True)
    take_over_former_folders(folder, ticket, start)


# What a contributor's role needs of its machine, beyond what every role does. Simulations hand in their own.

PAGE_ANSWER_S = 15.0


class ContributorSystem(RunningSystem):
    """A machine that contributes to an open run. Its methods raise ValueError and OSError."""

    def has_finished(self, page: str, run_id: str) -> bool:
        """Return whether the public page at a URL says, within `PAGE_ANSWER_S`, that this run has finished."""
        from orchestrator.open_run.public_page.health import read_summary

        if not page.startswith(("https://", "http://")):
            return False
        is_finished = threading.Event()

        def read() -> None:
            with contextlib.suppress(ValueError):
                summary = read_summary(page)
                if (summary.run_id, summary.state) == (run_id, "finished"):
                    is_finished.set()

        # A store waits minutes for a silent server, and the door may be back long before.
        reader = threading.Thread(target=read, name="the run's page", daemon=True)
        reader.start()
        reader.join(PAGE_ANSWER_S)
        return is_finished.is_set()

    def measure(self, config: RunConfig, up_mbps: float) -> Machine:
        """Measure its device and its memory, for the minimums of an open run."""
        return measure(config, up_mbps)

    def start_cards(self, folder: Path, cards: Sequence[int], share: Share, arguments: Sequence[str]) -> None:
        """Keep the first of these cards, and start a command for each other one."""
        start_cards(folder, cards, share, arguments)


class ContributorMachine(ProcessSystem, ContributorSystem):
    """The real one, of `tessera join` with a public line."""

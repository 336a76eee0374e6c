"""`tessera join` with a public line: queues at a door, works with its ticket, and returns until the run ends.

The work is an ordinary `tessera join TICKET` in a child process. So this process stays small while it waits, and can
replace a participant whose run has been resumed.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Literal

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from rich.console import Console

from actors.limits.allowance import LEAVE, PAUSE, PAUSED, USAGE
from actors.participant.storage.state_dir import joined_folder, joined_folders
from actors.steps.consensus.contributors import MachineName
from actors.transport.security.identity import Identity
from actors.transport.security.vouchers import Voucher
from checkpoint.storage.atomic_file import atomic_write
from orchestrator.cli.joining.join import How
from orchestrator.config.run_config import ConfigError
from orchestrator.joining.account import own_account
from orchestrator.joining.background import PROGRAM, STARTED_AGAIN, Waiting, service_unit, start_in_background
from orchestrator.joining.minimums import contributor_config, measure, shortfalls
from orchestrator.joining.ticket_config import prepare
from orchestrator.output.files import write_atomic
from orchestrator.run.interrupts import sigterm_raises
from orchestrator.run.local.join_lock import only_join, running_join
from orchestrator.run.participants.tickets import Ticket
from orchestrator.run.public.client import DoorClient, NoDoorError
from orchestrator.run.public.door import ask_again_s
from orchestrator.run.public.line import PublicLine
from orchestrator.run.public.messages import Answer
from orchestrator.telemetry.format.text import duration
from tessera.consent import check_consent

RETRY_S = 10.0
NEWS_S = 15.0
"""The seconds between two requests: while no door answers, and while this machine works."""
MAX_SILENCE_S = 14 * 86400.0
LOW_RATES = 4
MEASUREMENTS = 24
"""An uplink is too slow after `LOW_RATES`. Without any rate it counts as enough: others could keep a door busy."""
MAX_FAILURES = 5
STEADY_S = 600.0
"""The command ends after this many participants in a row that have each ended sooner, in one start of the run."""
END_S = 30.0
"""The time that a participant gets after each signal."""
STOPPED = 130


class RunFinishedError(Exception):
    """The run has trained its last step."""


def contribute(
    line: PublicLine, name: str, account_file: str, settings: Sequence[str], how: How, console: Console, block: str = ""
) -> int:
    """Contribute until the run is finished or the user ends the command; return the exit code.

    Raises ConfigError if this machine misses a minimum, or if the run refuses it for good.
    """
    account = own_account(name, account_file)
    if how is How.SERVICE:
        sys.stdout.write(service_unit(line.run_id, final_code=2))
        return 0
    say = partial(console.print, highlight=False, markup=False, soft_wrap=True)
    folder = joined_folder(line.run_id, account.name)
    with only_join(folder) as note:
        machine = Identity.load_or_create(account.identity.folder / "machines" / line.owner[:16])
        client = DoorClient(line, account.name, account.identity, machine)
        say(
            f"You contribute to {line.run_id} as {account.name}, which is public. To get the credit of another machine "
            f"too, copy {shlex.quote(str(account.identity.key_path))} there, and name it with --account."
        )
        contributor = Contributor(client, settings, block, Waiting(folder, note, console))
        try:
            with sigterm_raises():
                if STARTED_AGAIN not in os.environ or how is How.HERE:
                    contributor.check_minimums()
                if how is How.HERE:
                    return contributor.run()
        except RunFinishedError:
            say(f"Run {line.run_id} has finished. Thank you.")
            return 0
        except KeyboardInterrupt:
            return STOPPED
    return start_in_background(line.run_id, account.name, console)


class Contributor:
    """One machine's way through the queue and the starts of a run. A user ends it with KeyboardInterrupt."""

    def __init__(
        self,
        client: DoorClient,
        settings: Sequence[str],
        block: str,
        waiting: Waiting,
        start: Callable[[list[str]], subprocess.Popen[bytes]] | None = None,
    ) -> None:
        self._client = client
        self._run_id = client.line.run_id
        self._settings = settings
        self._block = block
        self._waiting = waiting
        self._start = start or _start
        self._say = partial(waiting.console.print, highlight=False, markup=False, soft_wrap=True)
        with contextlib.suppress(OSError):
            client.door = (waiting.folder / "door").read_text()

    def check_minimums(self) -> None:
        """Measure this machine. Raises ConfigError, which says what it lacks."""
        client = self._client
        folder = self._waiting.folder
        while (terms := self._ask("terms").terms) is None:
            self._waiting.wait("the run has not named its terms yet", RETRY_S)
        config = contributor_config(client.line, client.name, terms, folder, self._settings)
        check_consent(config.model, folder, self._block, self._waiting.console)
        self._block = config.model.block
        machine = measure(config, self._uplink_mbps(terms.min_up_mbps))
        self._say(machine.sentence)
        if missed := list(shortfalls(config, terms, machine)):
            raise ConfigError(f"Run {self._run_id} cannot use this machine: {'; and '.join(missed)}.")

    def _uplink_mbps(self, least: float) -> float:
        """Return the best of a few rates, since other traffic only lowers them; 0 if no door has time to measure."""
        rates: list[float] = []
        for attempt in range(MEASUREMENTS):
            if attempt:
                self._waiting.wait("it measures its uplink again", RETRY_S / 2)
                self._ask("news")
            with contextlib.suppress(NoDoorError):
                rates += filter(None, [self._client.uplink_mbps()])
            if max(rates, default=0.0) >= least or len(rates) >= LOW_RATES:
                break
        return max(rates, default=0.0)

    def run(self) -> int:
        """Queue and work, again and again. Return the exit code. Raises ConfigError and RunFinishedError."""
        failures = 0
        last_start = ""
        while True:
            while (self._waiting.folder / PAUSE).exists():
                self._waiting.wait(PAUSED, RETRY_S)
            answer = self._queue()
            failures = failures if answer.start == last_start else 0
            last_start = answer.start
            began = time.monotonic()
            code = self._work(answer)
            if code == 0:
                return 0
            failures = failures + 1 if time.monotonic() - began < STEADY_S else 0
            if failures >= MAX_FAILURES:
                raise ConfigError(f"This machine has failed {failures} times to take part. The lines above say why.")
            self._waiting.wait("it is out of the run for now, and comes back by itself", RETRY_S * 2**failures / 4)

    def _ask(self, wants: Literal["terms", "ticket", "news"]) -> Answer:
        """Return an answer that is no refusal, however long the doors are closed."""
        heard_at = time.monotonic()
        while True:
            try:
                answer = self._client.ask(wants)
            except NoDoorError as error:
                if time.monotonic() - heard_at > MAX_SILENCE_S:
                    raise ConfigError(f"Run {self._run_id} has not answered for two weeks ({error}).") from None
                self._waiting.wait(f"run {self._run_id} does not answer ({error})", RETRY_S)
                continue
            heard_at = time.monotonic()
            self._check(answer)
            if not answer.refusal:
                return answer
            self._waiting.wait(_printable(answer.refusal), RETRY_S)

    def _check(self, answer: Answer) -> None:
        if answer.finished:
            raise RunFinishedError
        if answer.final:
            raise ConfigError(f"Run {self._run_id} does not take this machine: {_printable(answer.refusal)}.")

    def _queue(self) -> Answer:
        """Return the answer with a ticket."""
        place = 0
        reason = ""
        while not (answer := self._ask("ticket")).ticket:
            if answer.place != place:  # the estimate changes with every answer, and would fill the terminal
                place = answer.place
                reason = f"it is number {place:,} in the queue, and the wait may be about {duration(answer.wait_s)}"
                write_atomic(self._waiting.folder / "door", self._client.door)
            self._waiting.wait(reason, ask_again_s(place))
        self._waiting.note("")
        return answer

    def _work(self, admission: Answer) -> int:
        """Run a participant until it ends, or until its ticket is void. Return its exit code."""
        ticket = Ticket.decode(admission.ticket)
        if MachineName.parse(ticket.name) is None or ticket.run_id != self._run_id:
            raise ConfigError("The door has sent a ticket for something else than this line. Tell the run's owner.")
        folder = self._fresh_folder(ticket.name, admission.start)
        _give_key(folder / ticket.name, self._client.machine)
        # Other accounts can read the child's arguments. With its certificate made here, its ticket needs no key.
        prepare(replace(ticket, voucher=Voucher(ticket.voucher.certificate, self._client.machine.private_bytes)))
        _copy(self._waiting.folder, folder, PAUSE, USAGE)
        allowed = ["--allow-block", self._block] if self._block else []
        process = self._start([*PROGRAM, "join", ticket.encode(), *self._settings, *allowed])
        try:
            while process.poll() is None and not self._is_void(admission.start):
                self._watch(process, folder)
        except KeyboardInterrupt as interrupt:
            if type(interrupt) is not KeyboardInterrupt:  # Ctrl+C has reached the participant, too
                process.terminate()
            while process.poll() is None:
                with contextlib.suppress(KeyboardInterrupt):
                    process.wait()
            raise
        finally:
            _end(process)
            _copy(folder, self._waiting.folder, USAGE)
        if (folder / LEAVE).exists():
            raise KeyboardInterrupt
        return process.returncode

    def _watch(self, process: subprocess.Popen[bytes], folder: Path) -> None:
        """Wait until it is time for news, and pass `tessera leave` on to the participant."""
        for _ in range(round(NEWS_S)):
            if (self._waiting.folder / LEAVE).exists():
                (folder / LEAVE).touch()
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(1.0)
                return

    def _is_void(self, start: str) -> bool:
        """Whether the run has been resumed. A participant of its last start would wait for its founders for ever."""
        try:
            answer = self._client.ask("news")
        except NoDoorError:
            return False
        if answer.start in ("", start):
            return False
        self._say(f"Run {self._run_id} has been resumed, so this machine joins it anew.")
        return True

    def _fresh_folder(self, name: str, start: str) -> Path:
        """Return the participant's folder, after deleting those of earlier starts, whose snapshots are large."""
        folder = joined_folder(self._run_id, name)
        for other in joined_folders(self._run_id):
            mark = other / "start"
            is_old = mark.exists() and (other != folder or mark.read_text() != start)
            if is_old and running_join(other) is None:
                shutil.rmtree(other, ignore_errors=True)
        folder.mkdir(mode=0o700, exist_ok=True)
        (folder / "start").write_text(start)
        return folder


def _give_key(folder: Path, machine: Identity) -> None:
    """Give the participant the same key under every name, since a voucher counts for one, and a new certificate."""
    seed = hashlib.blake2b(machine.private_bytes, digest_size=32, person=b"participant").digest()
    identity = Identity(folder, Ed25519PrivateKey.from_private_bytes(seed))
    folder.mkdir(mode=0o700, exist_ok=True)
    with atomic_write(identity.key_path) as output:
        output.write(identity.private_pem)
    identity.cert_path.unlink(missing_ok=True)


def _copy(source: Path, target: Path, *names: str) -> None:
    """Carry what this machine's limits remember from one participant to the next."""
    for name in names:
        with contextlib.suppress(FileNotFoundError):
            shutil.copyfile(source / name, target / name)


def _start(command: list[str]) -> subprocess.Popen[bytes]:
    """Without that variable, a participant that finds no founder ends at once, and leaves the waiting to its parent."""
    return subprocess.Popen(command, env={key: value for key, value in os.environ.items() if key != STARTED_AGAIN})


def _end(process: subprocess.Popen[bytes]) -> None:
    """End a participant that still runs. The first signal lets it leave, and the second ends it at once."""
    for number in (signal.SIGTERM, signal.SIGTERM, signal.SIGKILL):
        process.send_signal(number)
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(END_S)
            return


def _printable(text: str) -> str:
    return "".join(filter(str.isprintable, text[:500]))

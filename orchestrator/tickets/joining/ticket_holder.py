"""The role of a machine that joins a run under way with a ticket, and nothing else."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from datetime import datetime
from functools import partial

from actors.limits.allowance import Allowance
from orchestrator.config.run_config import RunConfig
from orchestrator.tickets.guest_store import with_store_if_there
from orchestrator.tickets.joining.background import Waiting
from orchestrator.tickets.joining.last_join import remember_join
from orchestrator.tickets.joining.role import RunEnded
from orchestrator.tickets.joining.system import RunningSystem
from orchestrator.tickets.joining.ticket_config import WHAT_IS_SENT, greeter, prepare, with_corpus_if_there
from orchestrator.tickets.ticket import Ticket


class TicketHolder:
    """A `CheckedRole`. Its methods raise ConfigError for a ticket or a setting that cannot be used.

    Args:
        ticket: of this machine.
        settings: this machine's own, as `key=value`.
        waiting: has the locked folder and the terminal.
        system: this machine.
        block: the custom parts whose code the user allows to run here, separated by commas.
    """

    def __init__(
        self, ticket: Ticket, settings: Sequence[str], waiting: Waiting, system: RunningSystem, block: str = ""
    ) -> None:
        self._ticket = ticket
        self._settings = settings
        self._waiting = waiting
        self._system = system
        self._block = block
        self._accepting: list[str] = []
        """The addresses that have accepted the ticket a moment ago."""

    def check(self) -> None:
        """Check this machine, and that a participant accepts its ticket."""
        ticket = self._ticket
        system = self._system
        folder = self._waiting.folder
        console = self._waiting.console
        config = self._config()
        system.check_machine(config, console, is_guest=True)
        accepting = system.accepting(ticket, folder, config.mesh)
        system.show_connection(greeter(ticket, folder), accepting, console)
        remember_join(folder, ticket.encode(), self._settings)
        if not Allowance(config.limits, folder).reason(datetime.now()):  # after a wait they may have gone
            self._accepting = accepting

    @contextlib.contextmanager
    def site(self) -> Iterator[RunConfig]:
        """Wait until a participant can be reached, and yield the config of this machine's."""
        find = partial(self._system.accepting, self._ticket, self._waiting.folder, self._config().mesh)
        accepting = self._accepting or self._waiting.until_reachable(find)
        config = self._config()  # this machine may have another address by now
        with joined_site(self._ticket, config, self._settings, accepting, self._waiting, self._system) as config:
            yield config

    def watching(self, stop: Callable[[], None], steps: Callable[[], int]) -> contextlib.AbstractContextManager[None]:
        """A ticket holder has no duties beside its participant."""
        return contextlib.nullcontext()

    def ended(self, end: RunEnded) -> bool:
        """The ticket is for one run. After a limit or a sleep, the runner comes back by itself."""
        return False

    def _config(self) -> RunConfig:
        config = self._system.ticket_config(self._ticket, prepare(self._ticket), self._settings)
        self._system.check_block(config, self._waiting.folder, self._block, self._waiting.console)
        return config


@contextlib.contextmanager
def joined_site(
    ticket: Ticket,
    config: RunConfig,
    settings: Sequence[str],
    accepting: Sequence[str],
    waiting: Waiting,
    system: RunningSystem,
    name: str = "",
) -> Iterator[RunConfig]:
    """Yield a ticket's config with this machine's address, store and corpus. `name` is the one to show."""
    console = waiting.console
    notify = console.print
    with system.advertised(config, settings, greeter(ticket, waiting.folder), accepting, console) as config:
        notify(f"Joining run {ticket.run_id} as {name or ticket.name}. Ctrl+C leaves it.")
        notify(WHAT_IS_SENT)
        config = with_store_if_there(config, ticket.settings, ticket.name, notify)
        yield with_corpus_if_there(config, console)

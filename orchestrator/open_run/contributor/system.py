"""What a contributor's role needs of its machine, beyond what every role does. Simulations hand in their own."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Sequence
from pathlib import Path

from orchestrator.config.run_config import RunConfig
from orchestrator.open_run.contributor.cards import Share, start_cards
from orchestrator.open_run.contributor.minimums import Machine, measure
from orchestrator.run.joining.system import RunningSystem
from tessera.process_system import ProcessSystem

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

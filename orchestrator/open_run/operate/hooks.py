"""What open runs add to the answers of `tessera status`, `set`, `stop`, `ticket` and `revoke`."""

from __future__ import annotations

import contextlib
import difflib
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import yaml
from rich.console import Console

from actors.interface.status import MeshStatus, RunPhase
from actors.participant.storage.state_dir import DOOR, owner_folder_at
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.environment.output.plain_names import visible
from sharding.plan.steering import MIX, Change

if TYPE_CHECKING:
    from orchestrator.tickets.operate.ticket import TicketTerms


def credit_line(folder: Path) -> str:
    """Return the credit of the contributor with this folder; nothing for another participant."""
    from orchestrator.open_run.contributor.display import standing_line

    return standing_line(folder)


def run_stopped(config: RunConfig, last: MeshStatus, console: Console) -> None:
    """Write the last version of the public page, unless the run's driver does."""
    if not config.public.page:
        return
    from orchestrator.open_run.door_and_page import publish_end
    from orchestrator.open_run.public_page.health import read_summary
    from orchestrator.run.operate.stop import wait_while

    def is_behind() -> bool:
        with contextlib.suppress(ValueError):  # a page that was never written claims nothing
            return read_summary(config.public.page).state not in ("stopped", "finished")
        return False

    if not (owner_folder_at(config.site, config.run_id) / "owner.key").exists():
        if last.without_driver_s:
            console.print(
                "The public page is not up to date: the run had no driver, and its key is on another machine."
            )
        return
    if not last.without_driver_s:  # participants miss a killed driver only after a while
        wait_while(is_behind)
    if is_behind():
        state = "finished" if last.phase == RunPhase.FINISHED else "stopped"
        publish_end(config, console, state, last.checkpoint[1] if last.checkpoint else None)


def change_warnings(config: RunConfig, change: Change) -> list[str]:
    """Return a warning for each new source of data that contributors cannot read."""
    if not config.layout.reserved_stages:
        return []
    from orchestrator.open_run.admission.preflight import source_warning

    return [warning for entry in change.values.get(MIX, ()) if (warning := source_warning(entry["source"]))]


def ticket_terms(config_text: str, is_for_site: bool) -> TicketTerms | None:
    """Return the terms of a contributor, who gets no store; None for a founder, and in a closed run."""
    if is_for_site or not yaml.safe_load(config_text)["layout"].get("reserved_stages"):
        return None
    from orchestrator.run.participants.run_settings import shared_settings
    from orchestrator.tickets.operate.ticket import TicketTerms

    note = "This run is open, so the ticket makes a contributor. With --site, it makes a founder."
    return TicketTerms(shared_settings(config_text), [note], has_own_share=True)


def ban_remarks(names: Sequence[str], taking_part: set[str], status: MeshStatus, owner_folder: Path) -> dict[str, str]:
    """Return whether each name bans somebody whom this site knows; nothing if the run is not open."""
    at_door = _names_at_door(owner_folder)
    if at_door is None and not status.contributors:
        return {}
    return {name: _ban_remark(name, taking_part | (at_door or set())) for name in names}


def _names_at_door(owner_folder: Path) -> set[str] | None:
    """Return the names of all who have been admitted by the owner's door, or wait there; None without a door."""
    if not (owner_folder / DOOR).exists():
        return None
    from orchestrator.open_run.admission.files import DoorFiles

    with contextlib.suppress(ConfigError, OSError):  # the ban matters more than the remark
        state = DoorFiles(owner_folder / DOOR).load()
        return {*state.spellings.values(), *(entry.applicant.name for entry in state.entries)}
    return set()


def _ban_remark(name: str, known: Collection[str]) -> str:
    from orchestrator.open_run.admission.door import folded

    spellings = {folded(spelling): spelling for spelling in known}
    if folded(name) in spellings:
        return "The ban is for good."
    close = difflib.get_close_matches(folded(name), spellings, n=1)
    guess = f" Did you mean {visible(spellings[close[0]])}?" if close else ""
    return f"This site knows nobody of that name, so this may ban only the name.{guess}"

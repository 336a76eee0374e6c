"""What clubs add to the answers of `tessera status`, `doctor`, `export`, `shares` and `trustee approve`."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING

import yaml
from rich.console import Console

from actors.club.traits import MEMBERS_RETURN
from actors.participant.storage.state_dir import has_joined, joined_folders
from orchestrator.artifacts.saved.kept_stores import store_named

if TYPE_CHECKING:
    from actors.interface.status import MeshStatus
    from orchestrator.audit.shares.division import VersionData
    from orchestrator.club.folder.club_folder import ClubFolder
    from orchestrator.config.run_config import RunConfig
    from orchestrator.run.doctor.finding import Finding
    from orchestrator.tickets.operate.ticket import TicketTerms


def status_lines(run_id: str, status: MeshStatus) -> Iterable[str]:
    """Return the lines about the cuts of a club of labs; nothing for another run."""
    if MEMBERS_RETURN not in status.traits:
        return ()
    from orchestrator.club.switching import status as cuts

    return cuts.status_lines(run_id)


def ticket_terms(config_text: str, is_for_site: bool) -> TicketTerms | None:
    """Return the terms of a club's ticket, whose holder gets the settings with the notice; None for another run."""
    if not yaml.safe_load(config_text)["mesh"].get("hosted"):
        return None
    from orchestrator.club.formats.tickets import HOSTED
    from orchestrator.tickets.operate.ticket import TicketTerms

    return TicketTerms(HOSTED)


def show_stored_status(run_id: str, via: str, *, as_json: bool, watch: bool, console: Console) -> bool:
    """Show what a member's folder knows of a club; return whether there is one."""
    if not joined_folders(run_id):
        return False
    from orchestrator.club.operate import stored_status

    return stored_status.show_stored_status(run_id, via, as_json=as_json, watch=watch, console=console)


def doctor_findings(config: RunConfig) -> Iterable[Finding]:
    """Return whether the other members of this machine's clubs can reach it."""
    if not has_joined():
        return ()
    from orchestrator.club.reachability import check_clubs

    return check_clubs(config)


def _clubs() -> list[ClubFolder]:
    if not has_joined():
        return []
    from orchestrator.club.folder.club_folder import ClubFolder

    return ClubFolder.all()


def founder_of(checkpoints: str) -> str | None:
    """Return the first host of the club that keeps these checkpoints on this machine."""
    with contextlib.suppress(ValueError, OSError):  # the damaged folder of another club must not stop an export
        for club in _clubs():
            if Path(store_named(checkpoints)).is_relative_to(club.folder) and club.notice.charters:
                return club.notice.charters[0].host
    return None


def founders_by_key() -> dict[str, str]:
    """Return the name of each club's first host, by her public key."""
    founders = {}
    with contextlib.suppress(ValueError, OSError):  # the damaged folder of another club must not stop an approval
        for club in _clubs():
            if charters := club.notice.charters:
                founders[charters[0].owner] = charters[0].host
    return founders


def version_data(place: str) -> list[VersionData]:
    """Return whose data the versions of a club have learned; nothing if the place is no club. Raises ValueError."""
    if Path(place).exists() or not has_joined():
        return []
    from orchestrator.audit.shares.division import VersionData
    from orchestrator.club.folder.club_folder import ClubFolder

    club = ClubFolder.find(place)
    return (
        [VersionData(version.number, version.first_timeline, version.people) for version in club.versions()]
        if club
        else []
    )

"""Tells a lab that was away when its training ended where the final report and checkpoint are."""

from __future__ import annotations

from checkpoint.catalog import catalog
from checkpoint.storage.store import Store
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.start import printable
from orchestrator.club.folder.stored_state import standing_of
from orchestrator.club.folder.version_results import is_last
from orchestrator.club.switching.cuts import approved_plan, labs_of
from orchestrator.config.run_config import ConfigError
from orchestrator.telemetry.incidents.incident import all_names


def missed_end(club: ClubFolder) -> str:
    """Return the sentences for a lab that had no part in the last cut of a finished training; else an empty text."""
    notice = club.notice
    if approved_plan(club) is None or club.folder.name in labs_of(notice):
        return ""
    if not standing_of(club.folder, club.folder / club.folder.name, notice).has_finished:
        return ""
    return printable(
        f"The training has ended without {club.folder.name}, whose report and checkpoints are older. "
        f"The final ones are with {all_names(sorted(labs_of(notice)))}."
    )


def check_has_end(club: ClubFolder) -> None:
    """Raise ConfigError if the newest checkpoint here is not the one with which the training has ended."""
    notice = club.notice
    if notice.in_training is None or not standing_of(club.folder, club.folder / club.folder.name, notice).has_finished:
        return
    manifests = [entry.manifest for entry in catalog(Store.open(club.url)) if entry.manifest]
    if any(is_last(manifest, notice, notice.versions[-1].last_commit) for manifest in manifests):
        return
    newest = max((manifest.id for manifest in manifests), default=None)
    older = f", or take the older one here with --commit {newest.commit}" if newest else ""
    # Where its stage has other replicas, a training also ends without a lab of its cut.
    sentences = missed_end(club) or printable(
        f"The training has ended without {club.folder.name}, whose checkpoints are older. "
        "The final one is with the members that were there."
    )
    raise ConfigError(f"{sentences} Run this command at one of them{older}.")

"""A lab's signature of the next cut. Each lab derives the same entry from the checkpoint, so they add up."""

from __future__ import annotations

import json
import tempfile
from dataclasses import replace
from pathlib import Path

from checkpoint.format.names import CheckpointId
from checkpoint.load import load_manifest
from checkpoint.storage.store import Store
from orchestrator.artifacts.saved.saved_data import next_sample
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.settings import as_noticed
from orchestrator.club.formats.notice import OF_A_START, Notice, write_founders
from orchestrator.club.log.changes import Intention, SwitchCut, Word
from orchestrator.club.log.club_log import ClubLog
from orchestrator.club.log.head import stored_head
from orchestrator.club.log.state import ClubState
from orchestrator.club.log.voter_file import VoterFile
from orchestrator.club.switching.carried import steered_start
from orchestrator.club.switching.progress import RunNotes
from orchestrator.club.switching.rule import Saved, Switch
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.run.checkpoints.carried_over import after_skips
from orchestrator.run.checkpoints.resume import resolve_checkpoint
from orchestrator.run.participants.run_settings import shared_settings_of
from orchestrator.trustees.key_folder import local_keys


def sign_switch(club: ClubFolder, state: ClubState, switch: Switch) -> None:
    """Close the run of a state at this lab, and sign how the next one begins. Raises ValueError, OSError.

    The lab's participants must have ended. Signing the same again changes nothing.
    """
    settings = _start_settings(state, club.url, switch.checkpoint)
    settings["checkpoint.first_timeline"] = switch.first_timeline
    notes = RunNotes.read(club.folder, state.notice.number)
    if not notes.has_closed:
        replace(notes, has_closed=True).write(club.folder)
    saved = switch.checkpoint
    change = SwitchCut(switch.cut, json.dumps(settings, sort_keys=True), saved.changes, saved.rollbacks)
    ClubLog(club.folder, state).answer(Intention((change,), after=state.entry), Word.AGREES)


def has_old_folder(folder: Path, notice: Notice) -> bool:
    """Whether a lab may have voted for entries of the log that its folder lacks. Raises OSError.

    Its votes lie beside its trustee key. If they were restored too, only the other voters can tell.
    """
    head = stored_head(folder)
    charters = head.state.charters if head else notice.charters
    for key in local_keys(folder):
        if key.key.public not in charters[-1].trustee_keys:
            continue
        record = VoterFile(key.path).read(charters[0].digest)
        if record.number > (head.state.entry if head else 0) + 1:
            return True
        # Before the first entry, nobody answers a voter that recovers.
        if head is not None and record.is_recovering and not record.votes_from:
            return True
    return False


def _start_settings(state: ClubState, url: str, saved: Saved) -> dict[str, object]:
    """Return the settings with which a run continues a checkpoint of the run of a state, by their keys."""
    notice = state.notice
    config = as_noticed(RunConfig(), notice)
    sample = 0
    if saved.manifest:
        sample = next_sample(load_manifest(Store.open(url), CheckpointId(saved.timeline, saved.commit)), config)
    config = steered_start(config, state.run_settings, saved, sample)
    if saved.manifest:
        start = _resumed(config, notice, url, saved)
    else:
        first_sample = after_skips(sample, 0, config.steering.history, config.checkpoint)
        start = replace(config, checkpoint=replace(config.checkpoint, first_sample=first_sample))
    settings = {key: value for key, value in shared_settings_of(start).items() if key.startswith(OF_A_START)}
    if notice.parent is not None and notice.parent.manifest == saved.manifest:
        # The host's notice holds for these, since a version begins its validation and its patience anew.
        settings.pop("checkpoint.resumed_best", None)
        settings.pop("checkpoint.held_out", None)
    if any(first == sample for first, _ in config.steering.history.mixes):  # its other loss would look like a spike
        settings["checkpoint.resumed_losses"] = []
    return settings


def _resumed(config: RunConfig, notice: Notice, url: str, saved: Saved) -> RunConfig:
    store = replace(config.checkpoint, url="", resume=url, resume_timeline=saved.timeline, resume_commit=saved.commit)
    # This chooses as a founder's site does, which takes the owner's key from its roster.
    with tempfile.TemporaryDirectory() as folder:
        write_founders(Path(folder), notice)
        mesh = replace(config.mesh, hosted=False, invitation_dir=folder, contacts=list(notice.contacts))
        resumed = resolve_checkpoint(replace(config, checkpoint=store, mesh=mesh))
    if resumed.checkpoint.resume_manifest != saved.manifest:
        raise ConfigError(f"this lab has another manifest of step {saved.commit} than the others")
    return resumed

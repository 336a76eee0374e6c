"""Finds out how far a stopped run of several sites had come, from the votes and snapshots on this site's disk.

The *founders*, the run's first participants, may have committed steps after the last checkpoint. When all of them have
ended, `resume.py` calls `stored_steps` to decide whether the run can continue from their snapshots, or has to give up
those steps. A founder has *gone away* if a signal ended it and the run was meant to continue.
"""

from __future__ import annotations

from dataclasses import dataclass

from actors.interface.spec import STATES
from actors.participant.storage.acceptor_file import AcceptorFile, AcceptorFileError
from actors.participant.storage.stable_storage import ACCEPTOR, AWAY, has_begun
from checkpoint.states.snapshot_folder import SnapshotFolder
from checkpoint.storage.run_claims import RunClaim
from orchestrator.config.run_config import RunConfig
from orchestrator.run.participants.other_sites import tickets_of


@dataclass(frozen=True)
class StoredSteps:
    """How far a run has come, by the files at this site."""

    commit: int = 0
    """The newest commit that a founder has voted for; 0 if none has, or if the run has finished."""
    is_whole: bool = False
    """Whether the run can continue from `commit`. Either this site has all founders' votes and every stage of that
    commit, or it went away with its own newest commit saved, so that the other sites have kept theirs."""


def stored_steps(config: RunConfig, claim: RunClaim) -> StoredSteps:
    """Read the votes and snapshots that this site's founders have stored since the start that wrote `claim`."""
    site = config.site
    decisions = []
    stored: set[tuple[int, int]] = set()  # stages and their commits
    has_all_votes = True
    has_gone_away = True
    try:
        for member in tickets_of(config).checked_roster().members:
            folder = site.folder / member.name
            is_here = not site.names or member.name in site.names
            has_voted = is_here and has_begun(folder, claim.first_timeline)
            vote = AcceptorFile(folder / ACCEPTOR, config.run_id).read() if has_voted else None
            if vote is None:
                has_all_votes = False
                if is_here:
                    has_gone_away = False
                continue
            decisions.append(vote.decision)
            if vote.accepted is not None:  # it may have been decided
                decisions.append(vote.accepted.decision)
            for stage in range(config.layout.stages):
                places = SnapshotFolder(folder / STATES, stage).saved()
                stored |= {(stage, commit) for timeline, commit in places if timeline >= claim.first_timeline}
            # The file is written with each vote, so its decision may be older than the newest commit.
            has_saved = any(stage == member.stage and commit >= vote.decision.step for stage, commit in stored)
            if not (has_saved and (folder / AWAY).exists()):
                has_gone_away = False
    except AcceptorFileError, OSError, ValueError:  # the launch says what is wrong with these files
        return StoredSteps()
    if not decisions or any(decision.finished for decision in decisions):
        return StoredSteps()
    commit = max(decisions, key=lambda decision: decision.slot).step
    has_all_stages = all((stage, commit) in stored for stage in range(config.layout.stages))
    return StoredSteps(commit, has_gone_away or (has_all_votes and has_all_stages))

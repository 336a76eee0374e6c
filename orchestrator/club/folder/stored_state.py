"""What a member's folder says about where it stands in the life of its club, and the marks that change that."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from actors.interface.spec import STATES
from actors.keeping.listing import LEAVING
from actors.nat.tunnel.relay_pass import RelayPass
from actors.participant.storage.acceptor_file import AcceptorFile, AcceptorFileError
from actors.participant.storage.stable_storage import ACCEPTOR, BEGAN, has_begun
from actors.participant.storage.state_dir import KEPT, NOTICE
from actors.steps.consensus.decision import Decision
from actors.transport.security.identity import Identity
from checkpoint.catalog import checkpoint_ids
from checkpoint.sealing.format.charter import Charter, followed
from checkpoint.sealing.migrations.charters import signed_charters
from checkpoint.states.snapshot_folder import delete_snapshots_from
from checkpoint.storage.atomic_file import atomic_write
from checkpoint.storage.store import Store
from orchestrator.club.folder.host_record import FILE as HOST_RECORD
from orchestrator.club.formats.approval import unapproved_keys
from orchestrator.club.formats.approval_files import approved_terms, is_confirmed
from orchestrator.club.formats.charters import install_succession
from orchestrator.club.formats.notice import Notice, store_notice
from orchestrator.club.formats.versions import Phase, Version, VersionState
from orchestrator.club.log.head import stored_head
from orchestrator.club.migrations.approvals import migrate_approval

FINISHED = "finished.notice"
"""The file in a member's folder with the number of the notice whose training run this machine has seen to its end."""
GIVEN_UP = "given-up.notice"
"""The file in the host's folder with the number of the notice whose run has not begun, because a founder has gone."""
BOUND = "bound.notice"
"""The file in a lab's folder with the number of the founding that begins its log before any run; see `mark_bound`."""
RESTORED = "restored.lock"
"""Marks a folder that has come from a backup, until its machine has heard from another member."""
# The arguments with which a member takes part, and the settings that a host has given.
COMMAND = "command.json"
HOST_CONFIG = "host.yaml"
PAGE_JOBS = "page.jobs"
"""What the commands of her page have printed, and a file that she is adding."""
DAMAGED = "damaged.checkpoints"
"""A folder in the host's. It has a file for each checkpoint that a run could not load."""


@dataclass(frozen=True)
class StoredState:
    """All that the state machines know of the disk."""

    notice: Notice | None = None
    has_begun: bool = False
    """Whether this machine may have voted in the notice's run."""
    has_decided: bool = False
    """Whether that run has made a decision, as far as this machine knows."""
    has_finished: bool = False
    """Whether that run has trained to its end."""
    settled: tuple[Version, ...] = ()
    """The host's view of the versions, if its store says more than the notice: see `version_results.py`."""
    manifests: frozenset[str] = frozenset()
    """The checkpoints whose manifests the host can read."""

    amended: tuple[Charter, ...] = ()
    """The notice's charters and those that have followed, if there are any."""
    is_unconfirmed: bool = False
    """Whether the notice's run waits for this person to confirm its founders, or for this lab's approval."""
    members: Mapping[str, str] = field(default_factory=dict)
    """The others who have taken part in that run at last, as names by peer id. Only the host needs them."""
    entry: int = 0
    """The last one of the log. With 0, the notice is only what this machine has been told."""
    unprepared: bytes = b""
    """The signed notice, if the log has it and `keep_notice` has yet to prepare the folder for its run."""
    is_given_up: bool = False
    """Whether the host has given up the start of the notice's run."""
    is_removed: bool = False
    """Whether the club has removed this machine."""
    revoked: tuple[str, ...] = ()
    """The names whose tickets the host has taken back. A club that has no log yet knows them from nowhere else."""
    misses_last_decision: bool = False
    """Whether the host knows of `has_finished` only from the last manifest. The others may still need its vote."""
    has_approved: bool = False
    """Whether this is a lab that has approved some run. It then follows no other notice unchecked."""
    is_leaving: bool = False
    """Whether `tessera leave --for-good` hands over what this machine keeps."""

    def is_barred(self, peer_id: str, name: str) -> bool:
        """Whether the club has removed a machine, or the host has revoked its ticket or that of its delegate."""
        if name in self.revoked or name.partition("_")[0] in self.revoked:
            return True
        return bool(self.charters) and self.charters[-1].has_removed(peer_id, name)

    @property
    def charters(self) -> tuple[Charter, ...]:
        """All that this machine knows."""
        return self.amended or (self.notice.charters if self.notice else ())

    @property
    def has_history(self) -> bool:
        """Whether the club's first training run has made a decision, so that no other can take its place."""
        return bool(self.entry) or self.has_decided or any(x.state is not VersionState.TRAINING for x in self.versions)

    @property
    def awaits_first_jobs(self) -> bool:
        """Whether labs have founded the club in advance, and have not yet all been there at once."""
        return self.notice is not None and self.notice.is_founded_in_advance and not self.has_history

    @property
    def has_new_host(self) -> bool:
        """Whether a member has become the host, and its first notice has yet to come."""
        charters = self.notice.charters if self.notice else ()
        return bool(charters) and self.charters[-1].authority != charters[-1].authority

    @property
    def versions(self) -> tuple[Version, ...]:
        """All that this machine knows."""
        return self.settled or (self.notice.versions if self.notice else ())


def standing_of(folder: Path, participant: Path, notice: Notice | None) -> StoredState:
    """Return what any member knows. Raises OSError, StoreError.

    Args:
        folder: has the notice and the kept checkpoints.
        participant: has the vote.
        notice: as `current_notice` has returned it.
    """
    if notice is None or not notice.founders:
        return StoredState(notice)
    approved = approved_terms(folder)
    known = StoredState(notice, has_finished=_is_marked(folder / FINISHED, notice), has_approved=approved is not None)
    if approved is not None:  # also if the folder has votes or checkpoints: they may be of the run that it replaces
        known = replace(known, is_unconfirmed=is_unconfirmed(folder, notice))
    if (head := stored_head(folder)) is not None and head.state.notice.run == notice.run:
        state = head.state
        is_prepared = (folder / NOTICE).exists() and (folder / NOTICE).read_bytes() == state.run.encode()
        is_removed = state.charter.has_removed(Identity.load_or_create(participant).peer_id, participant.name)
        unprepared = b"" if is_prepared else state.run.encode()
        known = replace(known, amended=state.charters, entry=state.entry, unprepared=unprepared, is_removed=is_removed)
        known = replace(known, is_leaving=(folder / KEPT / LEAVING).exists())
    else:
        signed = signed_charters(Store.open(str(folder / KEPT)), notice.run_id)
        known = replace(known, amended=followed(notice.charters, signed))
    is_settled = known.has_finished or is_bound(folder, notice)
    if is_settled or (notice.phase is Phase.TRAINING and newest_timeline(folder) >= notice.first_timeline):
        return replace(known, has_begun=True, has_decided=True)
    if has_begun(participant, notice.first_timeline) and not known.unprepared:
        known = replace(known, has_begun=True, has_decided=_has_decided(participant, notice.run_id))
    is_given_up = not known.has_decided and _is_marked(folder / GIVEN_UP, notice)
    if not known.has_begun:
        known = replace(known, is_unconfirmed=is_unconfirmed(folder, notice))
    return replace(known, is_given_up=is_given_up)


def _is_marked(mark: Path, notice: Notice) -> bool:
    return mark.exists() and mark.read_bytes() == str(notice.number).encode()


def is_unconfirmed(folder: Path, notice: Notice) -> bool:
    """Whether a founder has yet to confirm the list of people, or a lab to approve what a run trains.

    Otherwise a host could found with a false friend, or have the labs' cards train on whatever it likes.
    """
    if notice.founders and (approved := approved_terms(folder)) is not None:
        is_own_word = (folder.parent / notice.host / HOST_RECORD).exists()
        return not is_own_word and bool(unapproved_keys(approved, notice))
    if len(notice.charters) != 1 or len(notice.versions) != 1 or notice.phase is not Phase.TRAINING:
        return False
    (charter,) = notice.charters
    # A member that has begun where the host admits may have no stored consent, and is not asked afterwards.
    is_new = not has_begun(folder / folder.name, 0)
    needs_consent = is_new or charter.admission == "trustees" or notice.is_founded_in_advance
    if not needs_consent or all(one.name != folder.name for one in notice.founders[1:]):
        return False
    return not is_confirmed(folder, charter)


def last_decision(participant: Path, run_id: str) -> Decision | None:
    """Return that of a participant's vote file; None if the file is lost or cannot be read."""
    try:
        state = AcceptorFile(participant / ACCEPTOR, run_id).read()
    except AcceptorFileError:
        return None
    return None if state is None else state.decision


def _has_decided(participant: Path, run_id: str) -> bool:
    """A vote that is lost or cannot be read may have had a decision."""
    decision = last_decision(participant, run_id)
    return decision is None or decision.view_number > 0


def last_members(participant: Path, run_id: str) -> dict[str, str]:
    """Return the name of each member in the last decision of a participant's vote file, by peer id."""
    decision = last_decision(participant, run_id)
    return {} if decision is None else {one.peer_id: one.name for one in decision.members}


def newest_timeline(folder: Path) -> int:
    """Return the highest timeline among a member's kept checkpoints, or -1 if it has none. Raises StoreError."""
    return max((id.timeline for id in checkpoint_ids(Store.open(str(folder / KEPT)))), default=-1)


def keep_notice(folder: Path, participant: Path, notice: Notice, signed: bytes, *, has_begun: bool = False) -> None:
    """Carry out the effect `Keep`. Raises OSError, ValueError."""
    if notice.version == 1:
        migrate_approval(folder)
    timeline = str(notice.first_timeline).encode()
    mark = participant / BEGAN
    if notice.founders and not (mark.exists() and mark.read_bytes() in (b"", timeline)):
        # What is there is of another run. If that was given up, its rollbacks may have reached this run's timelines.
        delete_snapshots_from(participant / STATES, notice.first_timeline)
        AcceptorFile(participant / ACCEPTOR, notice.run_id).delete()
        mark.unlink(missing_ok=True)
    if has_begun and not mark.exists():  # with this mark and no vote, a participant joins its run as a new voter
        with atomic_write(mark) as file:
            file.write(timeline)
    if notice.charters:
        install_succession(participant, notice.charters)
    if notice.relay_pass:
        RelayPass.parse(notice.relay_pass).save(participant)
    store_notice(folder, signed)


def mark_finished(folder: Path, notice: Notice) -> None:
    """Carry out the effect `MarkFinished`. On a full disk the next start hears of the end once more."""
    with contextlib.suppress(OSError), atomic_write(folder / FINISHED) as file:
        file.write(str(notice.number).encode())


def mark_given_up(folder: Path, notice: Notice) -> None:
    """Carry out the effect `MarkGivenUp`. Raises OSError."""
    with atomic_write(folder / GIVEN_UP) as file:
        file.write(str(notice.number).encode())


def mark_bound(folder: Path, notice: Notice) -> None:
    """Let a founding count as if its run had made a decision. Raises OSError.

    The lab then signs the log's first entry, which a switch needs, and takes part in no other founding of the club.
    """
    with atomic_write(folder / BOUND) as file:
        file.write(str(notice.number).encode())


def is_bound(folder: Path, notice: Notice) -> bool:
    """Whether `mark_bound` has noted this notice."""
    return _is_marked(folder / BOUND, notice)


def mark_damaged(folder: Path, checkpoint: str) -> None:
    """Carry out the effect `MarkDamaged`. Raises OSError."""
    (folder / DAMAGED).mkdir(exist_ok=True)
    (folder / DAMAGED / checkpoint).touch()


def forget_damaged(folder: Path, checkpoints: Iterable[str]) -> None:
    """Let these checkpoints be tried again, as after a member has restored a backup. Raises OSError."""
    for checkpoint in checkpoints:
        (folder / DAMAGED / checkpoint).unlink(missing_ok=True)


def damaged_checkpoints(folder: Path) -> frozenset[str]:
    """Return those that `mark_damaged` has noted."""
    return frozenset(path.name for path in (folder / DAMAGED).glob("*"))

"""What outlives the process of a participant: its Paxos acceptor state, and that its run has begun.

"Stable storage" is the term of the Paxos papers: an acceptor answers only after its promise is written there.

If the disk refuses a state, there are two cases:

- Usually `may_send` holds back every message that would bind this voter, and tries the write again.
- A participant that its driver replaces first calls `ban_restart`. If that succeeds, no later process will read the
  outdated file, so this one goes on voting from memory (`_is_last_process`).
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from pathlib import Path

from actors.interface.errors import CannotStartError
from actors.participant.storage.acceptor_file import (
    AcceptorFile,
    AcceptorLostError,
    AcceptorNewerError,
    AcceptorStaleError,
)
from actors.run_events.base import RunEvent
from actors.run_events.storage import (
    AcceptorStateLost,
    AcceptorStateNotDeleted,
    AcceptorStateNotSaved,
    AcceptorStateSaved,
    RunStartNotSaved,
    VotesInMemory,
)
from actors.steps.consensus.acceptor_state import AcceptorState
from actors.steps.consensus.leader_messages import Heartbeat
from actors.steps.consensus.messages import Accept, Accepted, Decided, Endorsed, Prepare, Promise
from checkpoint.storage.atomic_file import atomic_write

ACCEPTOR = "vote"
"""File in the participant's folder: what it has promised and accepted."""
BEGAN = "began"
"""File in the participant's folder: the run has begun, so a restarted process joins it and does not begin another.
It holds the run's first timeline, since a resume of an invited run has the same folder and id. Empty: any."""
AWAY = "away"
"""File in the participant's folder: a signal has ended one of its processes, and the run was meant to go on."""
BINDING = (Prepare, Promise, Accept, Endorsed, Accepted, Heartbeat)
"""Messages that bind this voter, and so are sent only when its state is on disk. Heartbeats are among them, so that a
leader that cannot propose is replaced.
"""


def has_begun(folder: Path, first_timeline: int) -> bool:
    """Whether the participant of a folder may have voted in the run that has this first timeline."""
    try:
        return int((folder / BEGAN).read_text()) >= first_timeline
    except FileNotFoundError:
        return (folder / ACCEPTOR).exists()
    except ValueError:  # it names no timeline
        return True


class StableStorage:
    """Keeps the acceptor state and the markers in the participant's folder, and holds votes back if the disk fails.

    Args:
        folder: of the participant; None to keep nothing.
        run_id: the state of another run is ignored.
        name: of the participant.
        report: called with events for the user.
        first_timeline: of the run. What an earlier one has left is deleted.
        notices_copies: whether people restore and move the folder, as they do in a hosted run.
    """

    def __init__(
        self,
        folder: Path | None,
        run_id: str,
        name: str,
        report: Callable[[RunEvent], None],
        first_timeline: int = 0,
        *,
        notices_copies: bool = False,
    ) -> None:
        self._name = name
        self._report = report
        self._acceptor = None
        if folder is not None:
            self._acceptor = AcceptorFile(folder / ACCEPTOR, run_id, stamps=notices_copies)
        self._began = folder / BEGAN if folder is not None else None
        self._begun = self._reported = False
        self._unsaved: AcceptorState | None = None
        self._problem = ""
        """Why the disk has refused the newest state; empty if it has not."""
        self.ban_restart: Callable[[], bool] = lambda: False
        """Tries to ensure that no process follows this one, and returns whether it has. Votes then need no disk."""
        self._is_last_process = False
        self._first_timeline = first_timeline
        with contextlib.suppress(OSError, ValueError):  # it is missing, or names no timeline
            # A resumed run reuses the folder, so delete the vote and the marker of the earlier run.
            if self._began is not None and int(self._began.read_text()) < first_timeline:
                self.forget()
                self._began.unlink()

    @property
    def stale(self) -> bool:
        """Whether the disk lacks the newest acceptor state."""
        return self._unsaved is not None

    @property
    def why_votes_are_held(self) -> str:
        """The disk's error, while `may_send` holds votes back because of it; empty otherwise."""
        return "" if self._is_last_process else self._problem

    @property
    def is_copy(self) -> bool:
        """Whether `acceptor_state` has returned that of a copied or restored file, which may have forgotten votes."""
        return self._acceptor is not None and self._acceptor.is_copy

    @property
    def began(self) -> bool:
        """Whether the run has begun, in this process or in an earlier one."""
        return self._began is not None and self._began.exists()

    def begin(self) -> None:
        """Save that the run has begun. If the disk is full, every further call tries again."""
        if self._began is None or self._begun:
            return
        try:
            self._began.touch(mode=0o600)
            with contextlib.suppress(OSError):  # an empty file fits on a full disk, and counts, too
                if not self._began.stat().st_size:
                    with atomic_write(self._began) as file:
                        file.write(str(self._first_timeline).encode())
                self._begun = True  # only now: with an empty file, a resumed run would reuse this vote
        except OSError as error:
            if not self._reported:
                self._report(RunStartNotSaved(self._name, str(error)))
            self._reported = True

    def go_away(self) -> None:
        """Save that this participant is expected back."""
        if self._began is not None:
            with contextlib.suppress(OSError):  # it then continues from a checkpoint if all sites are away
                self._began.with_name(AWAY).touch(mode=0o600)

    def acceptor_state(self) -> AcceptorState | None:
        """Return what an earlier process has promised and accepted in this run, None if that is lost or nothing.

        A participant without it counts as a new voter, so it cannot vote twice. Raises CannotStartError if the state
        needs a later release.
        """
        if self._acceptor is None or not self.began:
            return None
        try:
            return self._acceptor.read()
        except AcceptorNewerError as error:
            raise CannotStartError(f"{self._name} cannot start: {error}") from None
        except AcceptorLostError as error:
            self._report(AcceptorStateLost(self._name, str(error)))
            return None

    def save(self, state: AcceptorState) -> None:
        """Save the state before it is sent. On a full disk the older one stays, and `may_send` holds votes back."""
        if self._acceptor is None:
            return
        was_stale = self.stale
        self._unsaved = state
        try:
            self._acceptor.write(state)
        except AcceptorStaleError as error:
            self._problem = str(error)
            self._is_last_process = self._is_last_process or self.ban_restart()
            if not was_stale:
                event = VotesInMemory if self._is_last_process else AcceptorStateNotSaved
                self._report(event(self._name, self._problem))
            return
        self._unsaved = None
        self._problem = ""
        self.begin()  # before the first decision is sent: otherwise the next process would not read the state
        if was_stale:
            self._report(AcceptorStateSaved(self._name))

    def may_send(self, message: object) -> bool:
        """Whether the disk has all that a message binds this participant to. If not, the disk is tried again first."""
        if self._unsaved is None or self._is_last_process:
            return True
        # A `Decided` with a single vote is this voter's own vote, so it binds like the others.
        if not (isinstance(message, BINDING) or (isinstance(message, Decided) and len(message.proof.votes) == 1)):
            return True  # a decision of several voters rests only on votes that were sent
        self.save(self._unsaved)
        return not self.why_votes_are_held

    def forget(self) -> None:
        """Delete the state after leaving the run. It does no harm if it stays: the view has removed this voter."""
        self._unsaved = None
        self._problem = ""
        try:
            if self._acceptor is not None:
                self._acceptor.delete()
        except OSError as error:
            self._report(AcceptorStateNotDeleted(self._name, str(error)))

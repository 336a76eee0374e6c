"""What the state machines of a club are told, and what they ask for. See `host_life.py` and `guest_life.py`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from orchestrator.club.folder.stored_state import StoredState
from orchestrator.club.formats.notice import Application, Notice
from orchestrator.club.life.goals import Goal
from orchestrator.planning.offers import Shortfall
from orchestrator.tickets.joining.role import RunEnded

Present = Mapping[str, Application]
"""The machines that wait, by peer id, in the order in which they came."""

# Events


@dataclass(frozen=True)
class Inspected:
    """What the member's folder says. It is the first event, and it answers `Inspect`."""

    standing: StoredState


@dataclass(frozen=True)
class Tick:
    """Time has passed. It comes about every second."""

    progress: int = 0
    """Any number that changes while the member's run commits steps."""
    entry: int = 0
    """The last one of the club's log."""


@dataclass(frozen=True)
class Derived:
    """The run that serves a finished training, as the log will have it once it has ordered this member's request."""

    notice: Notice
    signed: bytes


@dataclass(frozen=True)
class Answer:
    """A notice as it has arrived. Its signature is valid."""

    address: str
    notice: Notice
    signed: bytes
    decision: str
    """The decision from which a newcomer checks all later ones. Only the host's own participant is believed in this."""

    @property
    def rank(self) -> tuple[int, bool, bool]:
        """Higher for a later notice. Of two answers with the same one, that of the host is higher."""
        return self.notice.number, bool(self.notice.founders), bool(self.decision)


@dataclass(frozen=True)
class Answered:
    """A guest's answers to `Ask`. There are none if nobody is on."""

    answers: tuple[Answer, ...]
    standing: StoredState | None = None
    """What this machine's folder says after it has exchanged mail with those who have answered."""


@dataclass(frozen=True)
class Drafted:
    """The host's notice for those who wait, as the answer to `Draft`."""

    notice: Notice


@dataclass(frozen=True)
class Arrivals:
    """These guests wait in the lobby now. It comes when the lobby opens, and after each change."""

    present: Present


@dataclass(frozen=True)
class Planned:
    """The answer to `Plan`: a notice with founders, or what is missing."""

    outcome: Notice | Shortfall


@dataclass(frozen=True)
class Told:
    """The lobby has sent its present notice to a guest who has applied."""

    peer_id: str


@dataclass(frozen=True)
class Corrected:
    """A guest has shown the host its own notice. The signature is valid."""

    notice: Notice
    signed: bytes
    has_decided: bool
    failure: str = ""
    """Why the guest could not start its stage in the run of that notice."""
    peer_id: str = ""
    """The guest's peer id."""


@dataclass(frozen=True)
class Heard:
    """These members have called the host's participant, whose run has not made a decision yet."""

    peer_ids: frozenset[str]


Event = Derived | Heard | Inspected | Tick | RunEnded | Answered | Drafted | Arrivals | Planned | Told | Corrected

# Effects


@dataclass(frozen=True)
class Inspect:
    """Read the member's folder again."""


@dataclass(frozen=True)
class Keep:
    """Store a notice in the place of the earlier one."""

    notice: Notice
    signed: bytes = b""
    """The signed notice; empty for one that this host has yet to sign."""
    has_begun: bool = False
    """Whether to store also that its run has begun, so that this machine joins it and does not found it again."""


@dataclass(frozen=True)
class MarkFinished:
    """Store that the training run of a notice has ended."""

    notice: Notice


@dataclass(frozen=True)
class MarkGivenUp:
    """Store that the run of a notice will not begin, so that the next start gathers people again."""

    notice: Notice


@dataclass(frozen=True)
class MarkDamaged:
    """Store that a checkpoint is not whole on the members' disks."""

    checkpoint: str


@dataclass(frozen=True)
class StartRun:
    """Start this machine's participant in the run of a notice. The lobby is closed."""

    notice: Notice
    answer: Answer | None = None
    """The answer by which a guest has heard of it just now."""


@dataclass(frozen=True)
class StopRun:
    """Let this machine's participant save its state and end. `RunEnded` follows."""


@dataclass(frozen=True)
class End:
    """The state machine has nothing more to do."""

    restarts: bool
    """Whether the command has to start again, with a new state machine, for the next phase."""


@dataclass(frozen=True)
class Say:
    """Tell the person."""

    text: str


@dataclass(frozen=True)
class Refuse:
    """End the command with this sentence. Nothing has changed."""

    text: str


@dataclass(frozen=True)
class EndJob:
    """End a scheduler's job with success. It has no further part in the training, and would only keep its cards."""

    is_removed: bool = False
    """Whether the club has removed this machine. Otherwise the training is over."""


@dataclass(frozen=True)
class Ask:
    """Ask the known addresses for their notices."""

    applies_to: Answer | None = None
    """The host's notice to which this machine applies with its question."""


@dataclass(frozen=True)
class Correct:
    """Show this machine's notice at an address that has an older one."""

    address: str
    has_decided: bool
    failure: str = ""
    """If it is not empty, the address has the same notice, and learns why this machine could not start."""


@dataclass(frozen=True)
class Confirm:
    """Ask the person to confirm the list of founders. `Inspected` answers it, also if she has not."""


@dataclass(frozen=True)
class ServeWithoutHost:
    """Ask the club to serve a training run which has ended; see `fallback.py`. `Derived` answers, if possible."""


@dataclass(frozen=True)
class Wait:
    """Tell the person why this machine does not work. An empty reason stands for a host who cannot be reached."""

    reason: str


@dataclass(frozen=True)
class Draft:
    """Make the config of the next run, which may take minutes."""

    goal: Goal


@dataclass(frozen=True)
class Publish:
    """Let the lobby answer with this notice. The first one opens it."""

    notice: Notice


@dataclass(frozen=True)
class Plan:
    """Give out the stages to the host and to these guests, if they suffice."""

    present: Present


@dataclass(frozen=True)
class Propose:
    """Ask the trustees' programs to make a notice with founders the next entry of the log."""

    notice: Notice


@dataclass(frozen=True)
class ShowLobby:
    """Show the host's person who has come, and what is missing."""

    present: Present
    lack: Shortfall | None


@dataclass(frozen=True)
class CloseLobby:
    """Free the host's port."""


Effect = (
    Inspect
    | Keep
    | MarkFinished
    | MarkGivenUp
    | MarkDamaged
    | StartRun
    | StopRun
    | End
    | Say
    | Refuse
    | EndJob
    | Ask
    | Correct
    | Confirm
    | ServeWithoutHost
    | Wait
    | Draft
    | Publish
    | Plan
    | Propose
    | ShowLobby
    | CloseLobby
)

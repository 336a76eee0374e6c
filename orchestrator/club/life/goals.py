"""What a host does next, given what its folder says and what its command asks for. Pure functions."""

from __future__ import annotations

from dataclasses import dataclass, replace

from actors.interface.serve_config import ServeConfig
from checkpoint.format.names import CheckpointId
from checkpoint.sealing.format.charter import Charter
from orchestrator.club.folder.stored_state import StoredState
from orchestrator.club.formats.notice import Notice
from orchestrator.club.formats.versions import Phase, Version, VersionState, is_worse, version_of
from orchestrator.planning.offers import Shortfall


@dataclass(frozen=True)
class HostRequest:
    """What the host's command asks for. People repeat it every day, so asking twice must do nothing twice."""

    settings: str = ""
    """The hash of the command's settings."""
    text: str = ""
    """The hash of its data. It is empty if they cannot be read."""
    data: str = ""
    """The names of their sources."""
    continues: bool = False
    """`--continue`: train the next version, unless the newest one has these settings and data."""
    start: int = 0
    """`--from`: the version that it starts from, or 0 for the one that answers."""
    serves: int = 0
    """`--serve`: the version that is to answer, or 0 for no change."""
    abandons: bool = False
    """`--abandon`: give up a training run that is under way with other settings."""
    is_restarted: bool = False
    """Whether the command has started itself again. Its files may have changed since its person typed it."""
    relays: tuple[str, ...] = ()
    """The relays of the club. Members learn new ones with the next notice."""
    ends_with_training: bool = False
    """Whether the command is a scheduler's job that would only keep its cards if it began to serve."""


@dataclass(frozen=True)
class Goal:
    """A run for which the host has to gather people."""

    number: int
    """The number of the run's notice."""
    versions: tuple[Version, ...]
    """The versions, as in the run's notice. If the last one is in training, the run trains it."""
    answering: int = 0
    """The number of the version that answers requests, or 0 for none."""
    first_timeline: int = 0
    """The lowest one that it may have. A timeline is part of a checkpoint's name, so no two runs may share one."""
    report: str = ""
    """The suffix that follows the run id in the name of its report, such as `-v2-serve`."""
    note: str = ""
    """A sentence for the host's person."""
    charters: tuple[Charter, ...] = ()
    """There are none for the first training run, whose founders confirm the first one."""
    entry: int = 0
    """The last one of the log."""

    @property
    def in_training(self) -> Version | None:
        """The version that the run trains, or None if it only serves."""
        return self.versions[-1] if self.versions[-1].state is VersionState.TRAINING else None


@dataclass(frozen=True)
class Resume:
    """The run of the stored notice goes on."""

    note: str = ""
    """A sentence for the host's person."""
    is_provisional: bool = False
    """Whether it goes on only until this machine has fetched a manifest that the next run needs."""


@dataclass(frozen=True)
class NoRoom(Shortfall):
    """The members' disks cannot take the checkpoints of another training run. The club then serves on."""


@dataclass(frozen=True)
class Refusal:
    """The command cannot be followed."""

    reason: str


def next_goal(standing: StoredState, wish: HostRequest) -> Goal | Resume | Refusal:
    """Return what the host does at the start of its command.

    A training run that the host may have voted in (`has_begun`) goes on, unless the command asks for another. If it has
    also made a decision (`has_decided`), only `--abandon` gives it up. A run that the log has counts as both, since
    this folder may be older than the run, unless the host has seen its start fail. A run that was founded in advance
    is never gathered again, since its founders have approved it and may be queued for days.
    """
    if standing.awaits_first_jobs:
        return _first_job(standing, wish)
    if standing.is_given_up or standing.entry:
        standing = replace(standing, has_begun=not standing.is_given_up, has_decided=not standing.is_given_up)
    notice = standing.notice
    awaits_end = wish.ends_with_training and standing.misses_last_decision and not standing.has_new_host
    if awaits_end and notice is not None and not _asks_for_another(notice.versions[-1], wish):
        return Resume()
    versions = standing.versions
    training = versions[-1] if versions and versions[-1].state is VersionState.TRAINING else None
    if training is not None and standing.has_finished:  # the others have the last checkpoint
        return Resume(is_provisional=True)
    if training is not None and standing.has_begun:
        if not _asks_for_another(training, wish):
            return Resume(_data_note(training, wish))
        if refusal := _why_not_abandoned(training, wish, has_decided=standing.has_decided):
            return refusal
        versions = (*versions[:-1], replace(training, state=VersionState.ABANDONED))
    elif training is not None:  # it has made no step, so it can be dropped
        versions = versions[:-1]
    if notice is None or not versions:
        return first_goal(notice, wish)
    goal = _later_goal(notice, versions, standing, wish)
    if isinstance(goal, Goal) and not _needed_checkpoints(goal) <= standing.manifests:
        if notice.founders and not standing.has_new_host:
            return Resume("This machine first fetches what it has missed from the others.", is_provisional=True)
        return Refusal(
            "This machine lacks the club's checkpoints. Restore a later backup of it with `tessera restore`."
        )
    return goal


def _asks_for_another(training: Version, wish: HostRequest) -> bool:
    if wish.is_restarted:
        return False
    if wish.continues:
        return training.number == 1 or wish.settings != training.settings or wish.start not in (0, training.parent)
    return bool(wish.serves or wish.abandons)


def _data_note(training: Version, wish: HostRequest) -> str:
    if not training.text or wish.text == training.text:
        return ""
    begun = f"Version {training.number} goes on with the data with which it has begun"
    if not wish.text:
        return f"{wish.data} cannot be read now. {begun}."
    return f"The data have changed. {begun}, and the next version will take them: see `tessera host --continue`."


def _why_not_abandoned(training: Version, wish: HostRequest, *, has_decided: bool) -> Refusal | None:
    if training.number == 1:
        return Refusal("Version 1 is still being trained: repeat the command with which it has begun until it ends.")
    if has_decided and not wish.abandons:
        return Refusal(
            f"Version {training.number} is still being trained: repeat the command with which it has begun, or add "
            "--abandon to give its steps up."
        )
    return None


def _first_job(standing: StoredState, wish: HostRequest) -> Resume | Refusal:
    (training,) = standing.versions
    if standing.is_given_up:
        return Refusal("The last `tessera host --found` has not succeeded. Repeat it before you submit a job.")
    if wish.settings != training.settings and not wish.is_restarted:
        return Refusal(
            "The club was founded with other settings. Leave yours out, or give them to `tessera host --found` first."
        )
    if _asks_for_another(training, wish):
        return Refusal("This club has no finished version yet: leave --continue, --from, --serve and --abandon out.")
    return Resume(_data_note(training, wish))


def first_goal(notice: Notice | None, wish: HostRequest) -> Goal | Refusal:
    """Return the goal of a club's first training run, which replaces any stored notice."""
    if wish.continues or wish.serves:
        return Refusal("This club has no finished version yet: leave --continue, --from and --serve out.")
    number = 1 if notice is None else notice.number + 1
    return Goal(number, (_new_version(1, 0, wish),), first_timeline=number - 1)


def _new_version(number: int, parent: int, wish: HostRequest) -> Version:
    return Version(number, parent=parent, data=wish.data, settings=wish.settings, text=wish.text)


def _later_goal(
    notice: Notice, versions: tuple[Version, ...], standing: StoredState, wish: HostRequest
) -> Goal | Resume | Refusal:
    """Return what follows when no training run is under way."""
    usable = [one.number for one in versions if one.is_usable]
    if not usable:
        return Refusal("No version of this club has a good checkpoint. Begin a new club with another run_id.")
    for named in (wish.start, wish.serves):
        if named and named not in usable:
            return Refusal(f"There is no finished version {named}. `tessera versions` lists those that there are.")
    newest = versions[-1]
    has_just_ended = notice.in_training is not None and standing.has_finished
    answering = notice.answering if notice.answering in usable else usable[-1]
    former = version_of(versions, answering)
    takes_over = has_just_ended and newest.is_usable and not (former and is_worse(newest, former))
    if takes_over:
        answering = newest.number
    answering = wish.serves or answering
    # The members may have begun to serve meanwhile, with the next number and the next timeline.
    ahead = 1 if notice.fallback is None else 2
    saved = (id.timeline for id in map(CheckpointId.parse, standing.manifests) if id is not None)
    timeline = max([notice.first_timeline, *saved]) + ahead
    goal = Goal(notice.number + ahead, versions, answering, timeline, charters=standing.charters, entry=standing.entry)
    # A job that ends with its training starts again only after it has fetched what it had missed.
    is_done = (has_just_ended and wish.is_restarted and not wish.ends_with_training) or _has_trained(newest, wish)
    if wish.continues and not is_done:
        version = _new_version(newest.number + 1, wish.start or answering, wish)
        return replace(goal, versions=(*versions, version), report=f"-v{version.number}")
    note = ""
    if has_just_ended and newest.state is VersionState.DIVERGED:
        note = f"The training of version {newest.number} has diverged, so version {answering} goes on answering."
    elif wish.continues and not (wish.is_restarted or wish.serves):
        note = f"Version {newest.number} has these settings and data already. {_how_to_train_on(newest, answering)}"
    is_same = (notice.answering, notice.versions, notice.relays) == (answering, versions, wish.relays)
    is_same &= notice.phase is Phase.SERVING and not needs_new_run(standing)
    is_same &= any(one.name == notice.host for one in notice.founders)  # else it could only join it, as a guest does
    if is_same and standing.has_begun:
        return Resume(note)
    report = f"{f'-v{answering}' if answering > 1 else ''}-serve"
    if is_same and not standing.has_decided:
        report = notice.report
    elif not takes_over and notice.founders:  # it has served before, in another run
        report += f"-{goal.number}"
    return replace(goal, report=report, note=note)


def _how_to_train_on(newest: Version, answering: int) -> str:
    """`--from` with the version that the newest one has started from would only ask for the newest one again."""
    if answering != newest.parent:
        return f"To train on with them all the same, add --from {answering}."
    if newest.is_usable:
        return f"To train on from it, although version {answering} answers, add --from {newest.number}."
    return "For another try, change a setting or the data."


def needs_new_run(standing: StoredState) -> bool:
    """Whether the log has an entry that the present run cannot follow while it goes on.

    Most it can: participants take new seats and removals from the log, and trustees deal their shares again.
    """
    notice = standing.notice
    if notice is None or not notice.charters or standing.has_new_host:
        return notice is not None and standing.has_new_host
    if not notice.serves:  # a training run is not given up for a rule
        return False
    charter = standing.charters[-1]
    staying = [peer for peer, name in standing.members.items() if not charter.has_removed(peer, name)]
    has_quorum = 2 * (1 + len(staying)) > 1 + len(standing.members)
    held = ServeConfig(versions=notice.settings.get("serve.versions", [])).numbered_versions
    holds_forgotten = any(one.state is VersionState.FORGOTTEN and one.number in held for one in notice.versions)
    return charter.admission != notice.charters[-1].admission or not has_quorum or holds_forgotten


def _has_trained(newest: Version, wish: HostRequest) -> bool:
    """Whether the newest version is the one that `--continue` asks for."""
    if newest.number == 1 or newest.state is VersionState.ABANDONED or wish.start not in (0, newest.parent):
        return False
    # If the data cannot be read, their names decide. A version lists the members' files after the host's.
    has_same_data = wish.text == newest.text if wish.text else newest.data.startswith(wish.data)
    return wish.settings == newest.settings and has_same_data


def _needed_checkpoints(goal: Goal) -> set[str]:
    """Return the checkpoints from whose manifests the host takes the settings of a run."""
    training = goal.in_training
    numbers = (goal.answering, training.parent if training else 0)
    return {version.checkpoint for number in numbers if (version := version_of(goal.versions, number))}

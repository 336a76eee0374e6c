"""What the host and its guests both do before their participant starts."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from actors.limits.allowance import LEAVE, LEFT_FOR_LIMIT
from actors.participant.storage.participant_folder import noted_stage_bytes
from actors.participant.storage.state_dir import LOCK
from actors.steps.member.interruption import SNAPSHOT_BYTES_PER_S
from checkpoint.sealing.format.charter import Charter
from checkpoint.storage.file_lock import is_locked
from orchestrator.club.folder.stored_state import RESTORED, last_members
from orchestrator.club.formats.charters import trustee_name, with_charter
from orchestrator.club.formats.notice import Notice
from orchestrator.club.formats.versions import Version, is_worse, loss_before, version_of
from orchestrator.club.trustees.choice import trustee_names, who_can_open
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.run.local.join_lock import running_join
from orchestrator.telemetry.incidents.incident import names
from orchestrator.tickets.joining.clock import CLOCK, Clock
from orchestrator.trustees.members import FURTHER_MACHINE
from sharding.plan.layer_shares import LayerShares

TAKE_OVER_S = 150.0
"""The time that a participant of an earlier command has to save a small state and end."""
RESTART_S = 60.0
"""The time that the members' commands usually need at most to go from one run to the next. Nobody is missed before."""
FOLLOWING = "The members who are on follow by themselves, which takes a moment."
"""What a host who gathers people says during that time."""
TO_CONFIRM = "you have yet to confirm the founders, on your page or with `tessera trustee approve`"
MAX_NAMED = 12


def _time_to_end_s(folder: Path) -> float:
    """A participant waits for its snapshot by the stage's size. To advise ending it sooner would cost that snapshot."""
    return TAKE_OVER_S + noted_stage_bytes(folder / folder.name) / SNAPSHOT_BYTES_PER_S


def take_over_folder(folder: Path, say: Callable[[str], None], clock: Clock = CLOCK) -> None:
    """End a participant that has outlived its command, so that this command can start it again. Raises ConfigError."""
    lock = folder / folder.name / LOCK
    deadline = clock.monotonic() + _time_to_end_s(folder)
    if not is_locked(lock):
        return
    say(f"{folder.name} still runs from an earlier command. It saves its state, and then starts again here.")
    (folder / LEAVE).touch()
    try:
        while is_locked(lock):
            if clock.monotonic() > deadline:
                raise ConfigError(f"An earlier process still uses {lock.parent}. End it, or restart this machine.")
            clock.sleep(0.2)
    finally:
        for name in (LEAVE, LEFT_FOR_LIMIT):
            (folder / name).unlink(missing_ok=True)


def end_command(folder: Path, clock: Clock = CLOCK) -> None:
    """Let the command that runs in a member's folder save its state and end, and wait for that. Raises ConfigError."""
    limit_s = _time_to_end_s(folder)
    deadline = clock.monotonic() + limit_s
    (folder / LEAVE).touch()
    while (other := running_join(folder)) is not None:
        if clock.monotonic() > deadline:
            raise ConfigError(f"{other.sentence} It has not ended within {limit_s:.0f} s: end it yourself.")
        (folder / LEAVE).touch()  # a third command may have taken the first one's place meanwhile
        clock.sleep(0.2)


def printable(text: str) -> str:
    """Return a text of the host without what a terminal would take for a command."""
    return "".join(filter(str.isprintable, text))


def version_lines(notice: Notice) -> Iterator[str]:
    """Yield which version a run trains and which one answers, once the club has more than its first."""
    version = notice.in_training
    if version is not None and version.parent:
        answers = f" Version {notice.answering} answers meanwhile." if notice.settings.get("serve.published") else ""
        steps = f"{version.steps:,} steps on from version {version.parent}"
        counted = f" They are steps {version.first_commit + 1:,} to {version.last_commit:,} of the model."
        yield printable(f"Version {version.number} trains {steps}, with {version.changes}.{counted}{answers}")
    elif version is None and len(notice.versions) > 1:
        yield f"When all stages have started, Version {notice.answering} answers. `tessera versions` lists all."
    newest = notice.versions[-1] if notice.versions else None
    answering = version_of(notice.versions, notice.answering)
    if newest is not None and newest.is_usable and newest.scores is not None:
        yield from score_lines(newest, answering)
    elif newest is not None and answering is not None and newest.is_usable and newest.loss is not None:
        former = version_of(notice.versions, newest.parent) if newest is answering else answering
        if former is not None and (before := loss_before(newest, former)) is not None:
            yield (
                f"On the same validation set, version {newest.number} has a loss of {newest.loss:.4f}, and version "
                f"{former.number} of {before:.4f}. Lower is better."
            )
        if newest is not answering and is_worse(newest, answering):
            yield f"So version {newest.number} does not take over until the host adds --serve {newest.number}."
    for one in notice.versions:
        if one.damaged:
            what = f"uses its earlier checkpoint {one.checkpoint}" if one.is_usable else "cannot be used"
            yield printable(
                f"No member has had a whole copy of version {one.number}, so it {what}. After somebody has restored a "
                f"backup, `tessera host --serve {one.number}` tries again."
            )


def score_lines(version: Version, answering: Version | None) -> Iterator[str]:
    """Yield the scores of a version that has any, and what follows from them."""
    if (scores := version.scores) is None:
        return
    yield f"What version {version.number} has learned:"
    yield from (f"  {line}" for line in scores.lines())
    if scores.problem and answering is not None and answering.number < version.number:
        number = version.number
        yield f"So version {number} does not take over: {scores.problem}. `tessera host --serve {number}` lets it."
    elif scores.problem:
        yield f"Warning: {scores.problem}."


def start_lines(
    config: RunConfig, notice: Notice, name: str, *, is_restarted: bool = False, charters: Sequence[Charter] = ()
) -> Iterator[str]:
    """Yield what a member should know at each start: who holds what, who can open the model, and how to go away.

    A command that `is_restarted` for the club's next run says only what may be new. `charters` are all that it knows,
    since the trustees may have changed during the run.
    """
    if len(charters) > len(notice.charters):
        config = replace(config, checkpoint=with_charter(config.checkpoint, charters))
        notice = replace(notice, charters=tuple(charters))
    model = LayerShares.of(config.model, config.layout)
    founders = sorted(notice.founders, key=lambda one: one.stage)
    parts = [f"{one.name} (stage {one.stage}, {model.share(model.layers([one.stage])):.0%})" for one in founders]
    others = f" and {len(parts) - MAX_NAMED} more" if len(parts) > MAX_NAMED else ""
    doing = "serves" if notice.serves else "trains"
    who = "Members" if notice.serves or len(notice.versions) > 1 else "Founders"
    yield f"This machine {doing} {notice.run_id} as {name}. {who}: {', '.join(parts[:MAX_NAMED])}{others}."
    yield from version_lines(notice)
    if (config.site.folder / RESTORED).exists():
        yield "That is what your backup had. If the club has gone on, this machine follows once it reaches a member."
    if notice.chosen:
        yield printable(notice.chosen)
    hosts = {one.owner: trustee_name(notice.charters, one.owner) for one in notice.charters}
    trustees = set(trustee_names(config.checkpoint, notice.host, hosts))
    if not is_restarted:
        yield who_can_open(config.checkpoint, notice.host, hosts)
        if config.checkpoint.admission == "trustees":
            yield f"A newcomer gets trained weights only if {config.checkpoint.trustees_needed} of them agree."
        else:
            yield f"In this club, {notice.host} decides who gets trained weights. `tessera trustee rule` changes that."
        if FURTHER_MACHINE.sub("", name) not in trustees and name not in trustees:
            yield f"{name} is no trustee, and is not asked before an export. `tessera trustee join` asks to become one."
    come_since = last_members(config.site.folder / name, notice.run_id).values()
    absent = trustees - {name, *come_since, *(one.name for one in founders)}
    if absent and (notice.serves or len(notice.versions) > 1):
        yield (
            f"If the key of {names(sorted(absent))} is lost for good, replace it now: another member runs `tessera "
            f"trustee join`, and then anybody `tessera trustee remove {min(absent)}`. If the machine is only off, "
            "or has a backup, there is nothing to do."
        )
    if not is_restarted:
        yield "Ctrl+C takes only this machine away, and the same command brings it back."
    elif notice.serves:
        yield "Now is a good time for a backup, on your page or with `tessera backup ~/club.backup`."

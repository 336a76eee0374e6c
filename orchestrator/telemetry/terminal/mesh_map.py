"""The map of a run's stages, with the layers and the participants of each.

The live display shows the map below its progress bar, and `tessera status` uses parts of it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from rich.console import Group
from rich.text import Text

from actors.interface.status import MeshStatus, ParticipantStatus
from orchestrator.telemetry.format.states import empty_stages
from orchestrator.telemetry.format.text import count, shorten
from orchestrator.telemetry.incidents.absence_style import AbsenceStyle, absences_in

STAGE_COLOURS = ("blue", "cyan", "yellow", "magenta", "green", "bright_magenta", "bright_cyan", "bright_yellow")
MAP_WIDTH = 20
MAX_DETAILED = 3
"""With more replicas than this, a stage's line shows only their names, those that are not active first."""
MAX_STAGES = 12


def layer_bar(member: ParticipantStatus, total: int, width: int = MAP_WIDTH) -> Text:
    """Return a bar of the model's `total` layers that marks those a participant holds, embedding and head included."""
    inner = max(1, min(width - 2, total))
    bar = Text(no_wrap=True)
    colour = STAGE_COLOURS[member.stage % len(STAGE_COLOURS)]
    first, last = (round(place / max(total, 1) * inner) for place in (member.first_layer, member.last_layer))
    last = max(last, first + 1) if member.last_layer > member.first_layer else first
    held = [member.embedding, *(first <= cell < last for cell in range(inner)), member.head]
    for is_held in held:
        bar.append("█" if is_held else "·", colour if is_held else "dim")
    return bar


def stage_map(status: MeshStatus) -> Group:
    """Return a line for each stage, at most MAX_STAGES, with its layers and its participants."""
    stages = by_stage(status)
    total = layer_count(status)
    lines = [
        _stage_line(stage, members, total, absences_in(status)) for stage, members in list(stages.items())[:MAX_STAGES]
    ]
    if len(stages) > MAX_STAGES:
        lines.append(Text(f"… and {len(stages) - MAX_STAGES} more stages", "dim"))
    return Group(*lines, *vacancy_lines(status))


def vacancy_lines(status: MeshStatus) -> list[Text]:
    """Return lines for what the participants' rows lack: stages without anybody, and guests without a stage."""
    shown = {member.name for member in status.participants}
    lines = []
    empty = [stage for stage in empty_stages(status) if stage not in by_stage(status)]
    for stage in empty[:MAX_STAGES]:
        away = sorted(name for name, held in status.away.items() if held == stage and name not in shown)
        text = f"nobody is here; away: {first_names(away)}" if away else "needs a machine"
        lines.append(Text().append(f"stage {stage:<2} ", "bold").append(text))
    if status.without_stage:
        lines.append(Text(f"waiting for a stage: {first_names(status.without_stage)}"))
    return lines


def _stage_line(stage: int, members: list[ParticipantStatus], total: int, absences: AbsenceStyle) -> Text:
    """Return a stage's line. The most important comes first, since the terminal cuts the line at its edge."""
    active = sum(member.state == "active" for member in members)
    crowded = len(members) > MAX_DETAILED
    shown = sorted(members, key=lambda member: member.state == "active") if crowded else members
    line = Text(no_wrap=True, overflow="ellipsis").append(f"stage {stage:<2} ", "bold")
    line.append_text(layer_bar(members[0], total))
    line.append(f" {active}/{len(members)}".ljust(5), "" if active == len(members) else "yellow")
    for member in shown:
        line.append("  ").append_text(_named(member, speed=not crowded, absences=absences))
    return line


def first_names(names: Sequence[str], limit: int = 6) -> str:
    """Return at most `limit` names, and the number of the others."""
    shown = ", ".join(shorten(name, 80) for name in names[:limit])
    return shown + (f" and {len(names) - limit} more" if len(names) > limit else "")


def _named(member: ParticipantStatus, *, speed: bool, absences: AbsenceStyle) -> Text:
    state, mark, colour = absences.look_of(member.state)
    text = Text(f"{mark} ", colour).append(shorten(member.name, 20), "default")
    if member.role:
        text.append(f" {member.role}", "dim")
    elif speed and member.state == "active" and member.tokens_per_s > 0:
        return text.append(f" {count(member.tokens_per_s)}/s", "dim")
    return text if member.state == "active" else text.append(f" {state}", colour)


def by_stage(status: MeshStatus) -> dict[int, list[ParticipantStatus]]:
    """Return the participants of each stage, ordered by stage and name."""
    stages: dict[int, list[ParticipantStatus]] = defaultdict(list)
    for member in sorted(status.participants, key=lambda member: (member.stage, member.name)):
        stages[member.stage].append(member)
    return stages


def layer_count(status: MeshStatus) -> int:
    """Return the number of the model's layers, as far as participants hold them."""
    return max((member.last_layer for member in status.participants), default=0)

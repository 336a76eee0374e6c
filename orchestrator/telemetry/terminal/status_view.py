"""What `tessera status` prints.

The command fetches a `MeshStatus` from one participant, the *observer*, so links, events and the gossip view are that
participant's. `render_status` puts the sections in order, and each other function builds one of them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import asdict, replace
from typing import Any

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from actors.interface.status import MeshStatus, ParticipantStatus
from actors.run_events.liars import too_few_voters
from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.shared.suspensions import suspensions_in
from orchestrator.environment.output.files import plain
from orchestrator.telemetry.format.layout import describe_boundaries
from orchestrator.telemetry.format.states import group_name, members_with_other_view
from orchestrator.telemetry.format.text import count, duration, flops, layers, loss, moment, share, shorten, size
from orchestrator.telemetry.incidents.absence_style import absences_in
from orchestrator.telemetry.incidents.incident import about
from orchestrator.telemetry.incidents.waiting import waiting_for
from orchestrator.telemetry.profile.run_profile import ACTIVITIES, status_bottleneck, time_shares
from orchestrator.telemetry.terminal.mesh_map import by_stage, first_names, layer_bar, layer_count, vacancy_lines
from sharding.extensions import Hook
from sharding.plan.partition import is_within

_STATUS_KEYS: Hook[Callable[[MeshStatus], Mapping[str, object]]] = Hook(
    "orchestrator", "telemetry_hooks", "status_keys"
)

LINK_COLOURS = {"direct": "green", "punched": "green", "relayed": "yellow", "degraded": "yellow", "dialing": "yellow"}
"""Red in other states."""
MAX_LINKS = 16
MAX_EVENTS = 8
MAX_MEMBERS = 24
MAX_ROWS = 24
HANDSHAKE = "tls-handshake"


def render_status(status: MeshStatus, *, is_plain: bool = False) -> RenderableType:
    """Return what `tessera status` prints: the run, its participants, and the links and events of the observer.

    is_plain: stop before the figures of the protocol, as for a member of a club.
    """
    absences = absences_in(status)
    parts: list[RenderableType] = [_headline(status, is_plain=is_plain)]
    if status.latest is not None:
        parts.append(_latest(status.latest, is_plain=is_plain, is_current=not (status.standstill or status.paused)))
    if (standstill := status.standstill) is not None and not absences.expected_wait(status):
        parts.append(Text(f"NO STEP FOR {about(standstill.seconds)}: {shorten(standstill.detail, 500)}", "bold yellow"))
    if status.failure:
        parts.append(Text(shorten(status.failure, 500), "bold red"))
    parts += vote_lines(status)
    if status.disputes:
        sides = first_names([" against ".join(shorten(name, 40) for name in names) for names in status.disputes])
        parts.append(Text(f"RESULTS DIFFER, and no further replica can decide: {sides}", "bold red"))
    if status.convicted:
        parts.append(
            Text(f"removed for wrong work: {first_names([shorten(name, 40) for name in status.convicted])}", "yellow")
        )
    parts += _suspensions(status)
    if status.processor_waits:
        waits = first_names([f"{name} waits {share(wait)}" for name, wait in status.processor_waits.items()])
        parts.append(Text(f"SHORT OF PROCESSORS: {waits} of the time for one", "bold yellow"))
    parts += [Text(), _participants(status), *vacancy_lines(status)]
    if not status.has_one_owner:
        parts += _holdings(status, is_plain=is_plain)
    if warning := absences.risk(status):
        parts.append(Text(shorten(warning, 400), "yellow"))
    parts += [*_copies(status), *device_lines(status)]
    if is_plain:
        return Group(*parts, Text("--verbose adds the connections, the speed of each part and the last events.", "dim"))
    if status.codec is not None and status.stages and status.total_steps:
        codec = describe_boundaries(status.codec, status.stages, status.model_dtype)
        parts.append(Text("codec between stages: ", "dim").append(codec, "default"))
    other = sorted(member.name for member in status.participants if not member.data_ok)
    if other:
        names = ", ".join(shorten(name, 40) for name in other)
        parts.append(Text("get their token ids from other participants: ", "dim").append(names, "default"))
    if status.profiles:
        parts += [Text(), *profile_lines(status)]
    if status.view:
        parts += [Text(), *view_lines(status), _mesh(status)]
    if status.links:
        parts += [Text(), _links(status)]
    status = _without_usual_refusals(status)
    if status.refused:
        reasons = ", ".join(f"{shorten(reason, 60)} {number}×" for reason, number in sorted(status.refused.items()))
        parts += [Text(), Text(f"refused messages: {reasons}", "yellow")]
    status = absences.without_usual_signs(status)
    if status.events:
        parts += [Text(), *_events(status)]
    return Group(*parts)


def _holdings(status: MeshStatus, *, is_plain: bool) -> list[Text]:
    """Return the lines about who has held how much of the model."""
    lines = []
    if (most := status.largest_share) is not None:
        who = group_name(most.group, [*(member.name for member in status.participants), *status.away])
        line = f"largest share ever held: {share(most.share)} by {shorten(who, 60)} (limit {share(most.limit)})"
        lines.append(Text(line, "dim" if is_within(most.share, most.limit) else "yellow"))
    if status.fewest_people:
        lines.append(Text(f"fewest people who together have held every layer: {status.fewest_people}", "dim"))
    if status.without_stand_in and not is_plain:
        stages = first_names([str(stage) for stage in status.without_stand_in])
        lines.append(Text(f"because of the share limit, only a newcomer could take over stage {stages}", "dim"))
    return lines


def _copies(status: MeshStatus) -> list[Text]:
    """Return the line that says how many people have each stage of the newest checkpoint, if members keep it."""
    if not status.copies:
        return []
    fewest = min(status.copies)
    counts = ", ".join(f"stage {stage}: {copies}" for stage, copies in enumerate(status.copies))
    line = f"copies of checkpoint {status.copies_commit} within reach: {counts}"
    if fewest > 1:
        return [Text(line, "dim")]
    return [Text(line, "yellow" if fewest else "bold red")]


def _without_usual_refusals(status: MeshStatus) -> MeshStatus:
    """Leave out failed TLS handshakes, unless there are at least as many as participants.

    A few are normal: a peer may give up a handshake, as when two dial each other at once.
    """
    if status.refused.get(HANDSHAKE, 0) >= len(status.participants):
        return status
    refused = {reason: number for reason, number in status.refused.items() if reason != HANDSHAKE}
    events = tuple(event for event in status.events if event.data.get("reason") != HANDSHAKE)
    return replace(status, refused=refused, events=events)


def status_json(status: MeshStatus) -> dict[str, Any]:
    """Return the status as plain values for `--json`."""
    clean: dict[str, Any] = plain(asdict(status))
    del clean["traits"]  # each extension publishes its own under their documented keys
    for status_keys in _STATUS_KEYS.all():
        clean |= status_keys(status)
    return clean | {"waiting": waiting_for(status)}


def _headline(status: MeshStatus, *, is_plain: bool) -> Text:
    colour = {"failed": "red", "finished": "green"}.get(status.phase, "cyan")
    phase = "waiting" if absences_in(status).expected_wait(status) else status.phase
    line = Text(shorten(status.run_id, 40), "bold").append("  ").append(phase, f"bold {colour}")
    line.append(f"  step {status.step}/{status.total_steps}" if status.total_steps else "")  # none if it only serves
    if not is_plain and status.total_steps and status.commit < status.step:
        line.append(f" (in a round of local steps since step {status.commit + 1})")
    elif not is_plain:
        line.append(f"  commit {status.commit}")
    return line.append(f"  reported by {shorten(status.observer, 30)}", "dim")


def _latest(latest: CommitRecord, *, is_plain: bool, is_current: bool) -> Text:
    if not is_current:
        return Text(f"loss {loss(latest.loss)} in the last step")
    speed = latest.tokens / latest.seconds if latest.seconds > 0 else None
    validation = "" if latest.validation_loss is None else f"validation {loss(latest.validation_loss)}, "
    line = f"loss {loss(latest.loss)}, {validation}{count(speed)} tokens/s, "
    line += f"{duration(latest.seconds)} per step"
    sent = "  ".join(f"{b}→{b + 1} {size(n)}" for b, n in sorted(latest.boundary_bytes.items()))
    return Text(line + (f"\nboundaries {sent}" if sent and not is_plain else ""))


def _participants(status: MeshStatus) -> Table:
    table = Table(box=None, padding=(0, 1), pad_edge=False, header_style="dim")
    table.add_column("participant", no_wrap=True, overflow="ellipsis", max_width=18)
    table.add_column("stage", justify="right", no_wrap=True)
    table.add_column("layers", no_wrap=True)
    table.add_column("", no_wrap=True, overflow="ellipsis", max_width=16)
    for heading in ("size", "tokens/s"):
        table.add_column(heading, justify="right", no_wrap=True)
    table.add_column("state", no_wrap=True)
    total = layer_count(status)
    for members in by_stage(status).values():
        for member in members:
            state, mark, colour = absences_in(status).look_of(member.state)
            what = layers(member.first_layer, member.last_layer, member.embedding, member.head)
            table.add_row(
                Text(f"{mark} ", colour).append(shorten(member.name, 40), "default"),
                str(member.stage),
                layer_bar(member, total),
                what.replace("embedding", "emb").replace("layers ", "").replace("layer ", ""),
                share(member.share),
                member.role or count(member.tokens_per_s),
                Text(state, colour),
            )
    return table


def device_lines(status: MeshStatus) -> list[Text]:
    """Return a line for each kind of device, with the participants that compute on it."""
    names: dict[str, list[str]] = defaultdict(list)
    for member in status.participants:
        if member.devices and member.state not in ("dead", "left"):
            names[member.devices].append(member.name)
    return [
        Text("on ", "dim").append(f"{kind}: {first_names(who, MAX_MEMBERS)}", "default") for kind, who in names.items()
    ]


def vote_lines(status: MeshStatus) -> list[Text]:
    """Return why the run is paused, who votes unless all do, whether they are too few, and which voters are lost."""
    is_told = status.standstill is not None and status.standstill.detail == status.paused
    lines = [Text(f"PAUSED: {shorten(status.paused, 500)}", "bold yellow")] if status.paused and not is_told else []
    absences = absences_in(status)
    needed = absences.expected_wait(status) if status.paused else waiting_for(status)
    if needed:
        lines = [Text(shorten(needed, 500), "cyan")]
    if status.non_voters:
        members = len(status.votes) + len(status.non_voters)
        names = first_names([vote.name for vote in status.votes], 16)
        lines.append(Text(f"{len(status.votes)} of {members} members decide: ", "dim").append(names, "default"))
    if status.committed_view > 0 and status.tolerated_liars < status.liars:
        lines.append(Text(too_few_voters(status.liars, len(status.votes)), "bold yellow"))
    lost = [vote for vote in status.votes if vote.lost]
    if lost and status.committed_view > 0 and absences.warns_of_lost_voters:
        names = first_names([f"{vote.name} ({vote.lost})" for vote in lost], 9)
        text = f"view {status.committed_view}: {len(lost)} of {len(status.votes)} participants are lost: "
        lines.append(Text(text + names, "yellow"))
    return lines


def view_lines(status: MeshStatus) -> list[Text]:
    """Return the observer's view of the mesh, and signs of a network partition."""
    here = [member for member in status.participants if member.state not in ("dead", "left")]
    other = members_with_other_view(status)
    line = Text(f"view {status.view} of {shorten(status.observer, 20)}: {len(here)} members, ")
    if other:
        line.append(f"{len(other)} reported a different view", "yellow")
    else:
        line.append("all agree", "green")
    lines = [line]
    status = absences_in(status).without_usual_signs(status)
    if status.health:
        lines.append(Text(f"health score {status.health} of 8 (0 is best): the observer misses answers", "yellow"))
    if status.beyond:
        text = f"PARTITION: {len(status.beyond)} members became unreachable together: {first_names(status.beyond)}"
        lines.append(Text(text, "bold red"))
    if status.split:
        text = f"VIEWS DIFFER: {first_names(status.split)} kept a different view. Compare with --via."
        lines.append(Text(text, "bold red"))
    return lines


def _suspensions(status: MeshStatus, limit: int = 6) -> list[Text]:
    """Return a line for each suspended machine that is present, the observer's own first."""
    present = {machine.name for machine in status.contributors}
    suspensions = [
        suspension for name, suspension in suspensions_in(status.latest if present else None).items() if name in present
    ]
    suspensions.sort(key=lambda suspension: suspension.name != status.observer)
    lines = [Text(f"{shorten(suspension.name, 40)} {suspension.text}.", "yellow") for suspension in suspensions[:limit]]
    if rest := [suspension.name for suspension in suspensions[limit:]]:
        lines.append(Text(f"also suspended: {first_names(rest)}", "yellow"))
    return lines


def _mesh(status: MeshStatus) -> Table:
    """Return the members by health, those that are not active first."""
    table = Table(box=None, padding=(0, 2, 0, 0), pad_edge=False, header_style="dim")
    table.add_column("member", no_wrap=True, overflow="ellipsis", max_width=18)
    table.add_column("state", no_wrap=True)
    table.add_column("incarnation", justify="right", no_wrap=True)
    table.add_column("round trip", justify="right", no_wrap=True)
    table.add_column("view", no_wrap=True)
    table.add_column("suspected by", no_wrap=True, overflow="ellipsis", max_width=22)
    ordered = sorted(status.participants, key=lambda member: (member.state == "active", member.stage, member.name))
    for member in ordered[:MAX_MEMBERS]:
        state, mark, colour = absences_in(status).look_of(member.state)
        table.add_row(
            Text(shorten(member.name, 40)),
            Text(f"{mark} {state}", colour),
            str(member.incarnation),
            "–" if member.rtt_ms is None else f"{member.rtt_ms:.1f} ms",
            _view(member, status.view),
            Text(first_names(member.suspected_by, 2), "yellow"),
        )
    if len(ordered) > MAX_MEMBERS:
        table.add_row(Text(f"… and {len(ordered) - MAX_MEMBERS} more", "dim"))
    return table


def _view(member: ParticipantStatus, own: str) -> Text:
    if member.state in ("dead", "left") or not member.view:
        return Text("–", "dim")
    return Text("equal", "green") if member.view == own else Text(f"≠ {member.view[:6]}", "yellow")


def _links(status: MeshStatus) -> Table:
    table = Table(box=None, padding=(0, 2, 0, 0), pad_edge=False, header_style="dim")
    table.add_column(f"links of {shorten(status.observer, 20)}", no_wrap=True, overflow="ellipsis")
    table.add_column("state")
    for heading in ("round trip", "loss", "rate", "sent", "received"):
        table.add_column(heading, justify="right", no_wrap=True)
    for link in status.links[:MAX_LINKS]:
        trip = "–" if link.rtt_ms is None else f"{link.rtt_ms:.1f} ms"
        loss = "–" if link.loss is None else f"{link.loss:.1%}"
        state = Text(link.state, LINK_COLOURS.get(link.state, "red"))
        moved = (size(link.sent_bytes), size(link.received_bytes))
        table.add_row(Text(shorten(link.peer, 20)), state, trip, loss, f"{size(link.bytes_per_s)}/s", *moved)
    if len(status.links) > MAX_LINKS:
        table.add_row(Text(f"… and {len(status.links) - MAX_LINKS} more", "dim"))
    return table


def _events(status: MeshStatus) -> list[Text]:
    return [
        Text(f"{moment(event.time)}  ", "dim").append(
            shorten(f"{event.participant or 'run'}: {event.kind}: {event.detail}", 200), "default"
        )
        for event in status.events[-MAX_EVENTS:]
    ]


def profile_lines(status: MeshStatus) -> list[RenderableType]:
    """Return a table with a row for each participant, and the bottleneck."""
    stages = {member.name: member.stage for member in status.participants}
    table = Table(box=None, padding=(0, 1), pad_edge=False, header_style="dim")
    table.add_column("% of the time", no_wrap=True, overflow="ellipsis", max_width=18)
    for heading in (*ACTIVITIES, "speed", "MFU", "memory"):
        table.add_column(heading, justify="right", no_wrap=True)
    ordered = sorted(status.profiles, key=lambda name: (stages.get(name, 0), name))
    for name in ordered[:MAX_ROWS]:
        profile = status.profiles[name]
        shares = (f"{share * 100:.0f}" for share in time_shares(profile).values())
        mfu = "–" if profile.mfu is None else f"{profile.mfu * 100:.0f} %"
        table.add_row(shorten(name, 40), *shares, flops(profile.flops_per_s), mfu, size(profile.peak_memory))
    bottleneck = status_bottleneck(status)
    return [table, *([Text(bottleneck.sentence, "bold")] if bottleneck is not None else [])]

"""Builds the `MeshStatus` that `tessera status` shows: the whole run as one participant sees it.

The runtime calls `describe_run`, which reads the members from gossip, the links from the transport, the votes from the
step protocol and the events from the log. It changes none of them.

A status is also asked for before the run has begun here. `protocol` is then None, and the fields that come from it get
their empty values. `core` is gossip's `Membership`, whose view is only this participant's opinion, unlike the committed
`context.view`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import islice
from typing import Protocol

from actors.interface.site import has_one_owner
from actors.interface.spec import ParticipantSpec
from actors.interface.status import (
    ContributorStatus,
    Event,
    GroupShare,
    LinkStatus,
    MeshStatus,
    ParticipantStatus,
    RunPhase,
    VoteStatus,
)
from actors.membership.membership import Membership
from actors.membership.state.statements import MemberRecord
from actors.membership.view import state_of
from actors.messaging.gossip_driver import GossipDriver
from actors.messaging.peer_links import MeshTransport
from actors.participant.event_log import EventLog
from actors.run_events.participant import ProcessorWait
from actors.steps.consensus.commit_record import CommitRecord, StepProfile, add_profiles
from actors.steps.consensus.committed_view import Voter
from actors.steps.consensus.decision import NO_CHECKPOINT
from actors.steps.protocol import StepProtocol
from actors.steps.shared.held_layers import group_of, holdings_of, largest_share
from actors.steps.shared.stage_assignment import without_stand_in
from actors.steps.shared.steering_rules import why_not_steerable
from actors.steps.shared.step_state import StepContext
from actors.transport.wire.values import LinkState
from checkpoint.format.names import CheckpointId
from sharding.plan.partition import StageSpec, partition, share, stage_parameters

MAX_EVENTS_SHOWN = 20
"""Newest events in a status."""

MAX_STEPS_PROFILED = 10
"""Newest steps over which a status says what time was spent on. More are steadier; fewer show changes sooner."""

RECENT_SLOTS = 16
"""The speeds of contributors come from a record within this many decisions."""


class DescribedRuntime(Protocol):
    """The part of `ParticipantRuntime` that a status is built from."""

    spec: ParticipantSpec
    gossip: GossipDriver
    transport: MeshTransport
    log: EventLog

    @property
    def failure(self) -> str:
        """Why the run failed here; empty otherwise."""

    def phase(self) -> RunPhase:
        """Return how far the run is here."""


def describe_run(
    runtime: DescribedRuntime, protocol: StepProtocol | None, kept: tuple[CheckpointId, tuple[int, ...]] | None = None
) -> MeshStatus:
    """Return the state of the whole run; `protocol` is None before it has begun. `kept`: `KeepingDriver.copies`."""
    spec = runtime.spec
    core = runtime.gossip.core
    changes = protocol.context.proofs.view_changes if protocol else ()
    saved = protocol.context.decision.newest_checkpoint if protocol else NO_CHECKPOINT
    copied = protocol.context.saved.copies.newest_common(protocol.context.step) if protocol else None
    is_rescued = protocol is not None and protocol.context.saved.copies.has_outlasted_warning(protocol.context.step)
    links = tuple(
        LinkStatus(
            link.name,
            link.up,
            str(link.state),
            None if link.rtt_s is None else link.rtt_s * 1000,
            link.loss,
            link.bytes_per_s,
            link.sent_bytes,
            link.received_bytes,
        )
        for link in runtime.transport.links()
        if link.state is not LinkState.STANDBY
    )
    steering = spec.steering.after(protocol.context.decision.changes if protocol else ())
    commit = 0
    if protocol:
        commit = max(0, protocol.context.step if spec.trains else protocol.commit)
    return MeshStatus(
        run_id=spec.run_id,
        phase=runtime.phase(),
        step=protocol.step if protocol else 0,
        total_steps=steering.total_steps if spec.trains else 0,
        commit=commit,
        observer=spec.name,
        failure=runtime.failure,
        participants=_members(runtime, core, protocol),
        links=links,
        events=_newest_events(runtime.log),
        refused={**runtime.transport.refused, **core.refused},
        view=f"{core.view_hash:016x}",
        health=core.health,
        beyond=_names(core, core.partitioned),
        split=_names(core, core.diverged),
        paused=protocol.why_paused if protocol else "",
        committed_view=protocol.context.view.number if protocol else -1,
        votes=vote_statuses(protocol, voting=True) if protocol else (),
        non_voters=vote_statuses(protocol, voting=False) if protocol else (),
        latest=runtime.log.records[-1] if runtime.log.records else None,
        profiles=_profiles(list(runtime.log.records)[-MAX_STEPS_PROFILED:]),
        codec=spec.codec,
        model_dtype=spec.model.dtype,
        round_losses=dict(enumerate(protocol.context.plan.losses, protocol.context.step)) if protocol else {},
        quorum=protocol.context.view.quorum if protocol else 0,
        liars=spec.consensus.liars,
        tolerated_liars=protocol.context.view.tolerated if protocol else 0,
        largest_share=_largest_share(protocol.context) if protocol and protocol.started else None,
        convicted=tuple(map(protocol.context.name, protocol.context.decision.convicted)) if protocol else (),
        convicted_peers=protocol.context.decision.convicted if protocol else (),
        step_id=protocol.context.step_id if protocol else 0,
        without_stand_in=without_stand_in(protocol.context) if protocol and protocol.started else (),
        disputes=_disputes(protocol.context) if protocol else (),
        view_decision=changes[-1].decision.reference if changes else "",
        stages=spec.layout.stages,
        away=_away(spec, core, protocol),
        without_stage=tuple(sorted(record.name for record in _present(core) if record.stage < 0)),
        snapshot_commit=-1 if copied is None else copied,
        has_outlasted_warning=is_rescued,
        checkpoint=None if saved == NO_CHECKPOINT else saved,
        has_begun=protocol is not None and protocol.started,
        copies=kept[1] if kept else (),
        copies_commit=kept[0].commit if kept else 0,
        fewest_people=_fewest_people(protocol.context) if protocol and protocol.started else 0,
        relays=getattr(runtime.transport, "relays", ()),
        changes=steering.changes,
        config_hash=spec.config_hash,
        not_steerable=why_not_steerable(protocol.context) if protocol else "it has not begun to train yet",
        contributors=_contributors(protocol.context) if protocol else (),
        has_one_owner=has_one_owner(spec.site, spec.checkpoint)
        and not any(record.ticket for record in core.records.values()),
        has_removed_voters=protocol is not None and bool(protocol.context.view.removed),
    )


def _contributors(context: StepContext) -> tuple[ContributorStatus, ...]:
    """Return the contributors of an open run that are reachable, in the view, or convicted of wrong work."""
    decision = context.decision
    listed = decision.contributors & {*context.peers.reachable, *context.view.peers, *decision.convicted}
    return tuple(
        ContributorStatus(
            context.name(peer),
            group_of(decision, peer),
            decision.assignments[peer][-1],
            is_member=peer in context.view.peers,
            is_convicted=decision.is_barred(peer),
        )
        for peer in sorted(listed)
    )


def _present(core: Membership) -> list[MemberRecord]:
    return [record for record in core.records.values() if state_of(core, record) not in ("dead", "left")]


def _away(spec: ParticipantSpec, core: Membership, protocol: StepProtocol | None) -> dict[str, int]:
    """Return name -> stage of the members that have a stage and are not present.

    Gossip forgets members that are away for long, so the founders and the members that the run expects count too.
    """
    stages = {name: stage for name, stage, _ in spec.places}
    if protocol is not None and protocol.started:
        context = protocol.context
        known: list[MemberRecord | Voter] = [*core.records.values()]
        known += context.absence.expected_members(context.decision)
        for member in known:
            stages[member.name] = -1 if context.decision.is_barred(member.peer_id) else member.stage
    here = {record.name for record in _present(core)}
    return {name: stage for name, stage in stages.items() if stage >= 0 and name not in here | set(spec.mesh.contacts)}


def _newest_events(log: EventLog) -> tuple[Event, ...]:
    """Return the newest events, without `ProcessorWait`: each replaces the one before, and has its own status line."""
    events = (event for _, event in reversed(log.events) if event.name != ProcessorWait.__name__)
    return tuple(islice(events, MAX_EVENTS_SHOWN))[::-1]


def _disputes(context: StepContext) -> tuple[tuple[str, ...], ...]:
    """Return the names in each group of replicas whose results disagree."""
    disputes = {
        tuple(sorted(map(context.name, (peer, *others)))) for peer, (_, others) in context.checks.disputes.items()
    }
    return tuple(sorted(disputes))


def _fewest_people(context: StepContext) -> int:
    """Return the smallest number of parties that together have held all layers, and so could rebuild the model."""
    model = context.setup.layers
    holdings = holdings_of(context.decision, model)
    return model.fewest_with_all(holdings.of(group) for group in holdings.groups)


def _largest_share(context: StepContext) -> GroupShare:
    """Return the party that has held most of the model, named as its site or delegate, or else by its members."""
    decision = context.decision
    model = context.setup.layers
    most, group = largest_share(holdings_of(decision, model), model)
    if not group.startswith(("site-", "delegate-")):
        names = sorted(member.name for member in decision.members if group_of(decision, member.peer_id) == group)
        group = ", ".join(names[:3]) or context.name(group)
    return GroupShare(most, group, model.limit)


def _profiles(records: Sequence[CommitRecord]) -> dict[str, StepProfile]:
    """Return what each participant of the newest step spent its time on in all of these steps."""
    names = records[-1].profiles if records else ()
    return {
        name: add_profiles(record.profiles[name] for record in records if name in record.profiles) for name in names
    }


def vote_statuses(protocol: StepProtocol, *, voting: bool) -> tuple[VoteStatus, ...]:
    """Return the members of the committed view that vote, or those that do not."""
    context = protocol.context
    view = protocol.context.view
    members = [
        member
        for member in view.members
        if member.peer_id not in view.removed and view.has_vote(member.peer_id) == voting
    ]
    lost: dict[str, str] = {}
    if voting:
        lost = context.lost_votes()
    elif members:
        lost = context.lost_members()
    guests = set(context.decision.tickets.values())
    return tuple(
        VoteStatus(
            member.name, member.peer_id, member.generation, lost.get(member.peer_id, ""), member.peer_id in guests
        )
        for member in members
    )


def _names(core: Membership, peers: set[str]) -> tuple[str, ...]:
    return tuple(sorted(core.records[peer].name for peer in peers if peer in core.records))


def _members(
    runtime: DescribedRuntime, core: Membership, protocol: StepProtocol | None
) -> tuple[ParticipantStatus, ...]:
    known = [record for record in core.records.values() if 0 <= record.stage < runtime.spec.layout.stages]
    known.sort(key=lambda record: (record.stage, record.name, record.peer_id))
    layout = runtime.spec.layout
    stages = partition(runtime.spec.model, layout.stages, layout.layers_per_stage)
    contributors = protocol.context.decision.contributors if protocol is not None else frozenset()
    recorded = _recorded_speeds(runtime) if contributors else {}
    members = []
    for record in known:
        member = _describe(runtime, core, record, stages[record.stage])
        if recorded and record.peer_id in contributors:  # a contributor's speed in gossip is only its own claim
            member = replace(member, tokens_per_s=recorded.get(record.name, 0.0))
        if protocol is not None and (role := protocol.context.placement.role_of(record.peer_id)):
            member = replace(member, role=role)
        members.append(member)
    return tuple(members)


def _recorded_speeds(runtime: DescribedRuntime) -> dict[str, float]:
    """Return the tokens/s of the newest record with its details. A summary has at most this participant's own."""
    for record in reversed(runtime.log.records):
        if record.slot < runtime.log.records[-1].slot - RECENT_SLOTS:
            break
        if len(record.throughput) > 1:
            return record.throughput
    return {}


def _describe(runtime: DescribedRuntime, core: Membership, record: MemberRecord, stage: StageSpec) -> ParticipantStatus:
    spec = runtime.spec
    peer = record.peer_id
    newest = runtime.log.records[-1] if runtime.log.records else None
    # Prefer the speed in the newest commit record. Gossip's is used if there is no record, or only a summary.
    by_gossip = record.throughput if newest is None or runtime.log.gets_summaries else 0.0
    measured = newest.throughput.get(record.name, by_gossip) if newest is not None else by_gossip
    own = peer == core.record.peer_id
    view = core.view_hash if own else core.views.get(peer)
    round_trip = core.round_trips.get(peer)
    suspicion = core.suspicions.get(peer)
    accusers = set(suspicion.reporters) if suspicion is not None else set()
    return ParticipantStatus(
        name=record.name,
        stage=record.stage,
        state=state_of(core, record),
        first_layer=stage.first_layer,
        last_layer=stage.last_layer,
        embedding=stage.embedding,
        head=stage.head,
        parameters=stage_parameters(spec.model, stage),
        share=share(spec.model, stage),
        tokens_per_s=measured,
        address=record.addresses[0].removeprefix("tcp:") if record.addresses else "",
        # A participant that took part in the newest step (it has a hash) without being a source lacks the corpus.
        data_ok=newest is None or record.name in newest.sources or record.name not in newest.hashes,
        incarnation=record.incarnation,
        rtt_ms=None if round_trip is None else round_trip * 1000,
        view="" if view is None else f"{view:016x}",
        suspected_by=_names(core, accusers),
        devices=record.devices,
    )

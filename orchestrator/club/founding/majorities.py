"""The founding with `layout.majority_cuts`: the host signs a cut for each majority of the labs in advance."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from actors.membership.view import Member
from actors.transport.security.identity import Identity, Owner
from orchestrator.club.folder.host_record import Training
from orchestrator.club.folder.lab_seats import labs_plan, seat_plan
from orchestrator.club.formats.labs import LabsPlan, SignedCut
from orchestrator.club.formats.notice import Application, Notice
from orchestrator.club.founding.declarations import Declaration, lab_of
from orchestrator.club.life.events import Present
from orchestrator.club.switching.cuts import labs_of, with_layout
from orchestrator.club.versions.starts import Gathering
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.planning.majority_cuts import MajorityCut, MajorityCuts, majority_cuts, share_lines, unmet_need
from orchestrator.planning.offers import DeclaredOffer, Shortfall, chosen_cut
from orchestrator.run.participants.founding import founding_signature
from orchestrator.telemetry.incidents.incident import names
from orchestrator.tickets.ticket import Ticket
from sharding.plan.layer_shares import LayerShares

_LEAVE_IT_OUT = "Set layout.majority_cuts=false to train with one cut."


def second_identity(folder: Path, ticket: Ticket) -> Identity:
    """Return the key with which the lab of a folder holds a further stage, after making it. Raises OSError."""
    of_a_box = folder.with_name(ticket.name) / ticket.name  # it may have a seat, and `merge_boxes` brings it here
    identity = Identity.load_or_create(of_a_box if of_a_box.exists() else folder / ticket.name)
    if not identity.has_certificate:
        ticket.voucher.redeem(identity, (folder / folder.name / "ca.pem").read_bytes())
    return identity


def found_with_cuts(gathering: Gathering, present: Present, declared: Sequence[Declaration]) -> Notice | Shortfall:
    """Return the notice that founds a club with a cut for each majority, or what is missing. Raises ValueError.

    Args:
        gathering: of the first training run.
        present: the boxes of the labs, the host's first.
        declared: the labs' declarations, in the same order.
    """
    _check_switchable(gathering.config, gathering.training, declared)
    offers = [one.offer for one in present.values() if isinstance(one.offer, DeclaredOffer)]
    config, single, _ = chosen_cut(gathering.config, offers, gathering.given, stages=0)
    if isinstance(single, Shortfall):
        return single
    planned, cuts = planned_cuts(config, offers, declared, gathering.training.owner(), {})
    plan = labs_plan(config, offers, single)
    assert plan is not None
    first = next((cut for cut in cuts if gathering.training.name in labs_of(cut)), None)
    if first is None:
        reasons = [f"No cut has a stage for {gathering.training.name}, the host.", *share_lines(planned), _LEAVE_IT_OUT]
        raise ConfigError(" ".join(reasons))
    cuts = [first, *(cut for cut in cuts if cut is not first)]
    plan = LabsPlan(first.seats, plan.automatic, gain=(*plan.gain, *share_lines(planned)))
    plan = replace(plan, cuts=tuple(cuts), switch_s=planned.switch_s)
    layers = _seat_layers(config, cuts)
    labs = len({lab for cut in cuts for lab in labs_of(cut)})
    store = replace(config.checkpoint, keepers=max(config.checkpoint.keepers, fewest_keepers(labs)))
    config = replace(with_layout(config, first), checkpoint=store)
    stages = {founder.peer_id: founder.stage for founder in first.founders}
    seats = _with_second_seats(present, declared)
    seats = {peer: one for peer, one in seats.items() if peer in layers}
    return replace(gathering, labs=plan).start_with_stages(config, seats, stages, layers)


def _check_switchable(config: RunConfig, training: Training, declared: Sequence[Declaration]) -> None:
    lack = lacking_for_cuts(config, training, [lab.site.name for lab in declared])
    if config.checkpoint.trustees:
        lack = "the labs as its trustees, without checkpoint.trustees"
    if lack:
        raise ConfigError(f"layout.majority_cuts needs {lack}. {_LEAVE_IT_OUT}")
    if lacking := [lab.site.name for lab in declared if len(lab.participants) == 1]:
        raise ConfigError(
            f"{names(lacking)} must be declared again for layout.majority_cuts. Repeat `tessera host --sites` with "
            "that setting, and send out the new tickets."
        )


def lacking_for_cuts(config: RunConfig, training: Training, labs: Collection[str]) -> str:
    """Return what these labs lack to change their cut; an empty text if nothing."""
    if need := unmet_need(config, labs):
        return need
    if not config.checkpoint.keepers:
        return "checkpoints on the labs' disks, without checkpoint.url"
    return "" if training.relays else "a --relay"


def fewest_keepers(labs: int) -> int:
    """Return how many labs have to keep each part of a checkpoint, so that any majority has a copy of it."""
    return labs - labs // 2


def planned_cuts(
    config: RunConfig,
    offers: Sequence[DeclaredOffer],
    declared: Sequence[Declaration],
    owner: Owner,
    held: Mapping[str, Collection[int]],
    *,
    with_all_labs: bool = False,
) -> tuple[MajorityCuts, list[SignedCut]]:
    """Return the planner's cuts, and the same with the labs' keys and signed by the host. Raises ConfigError.

    Args:
        config: of the run.
        offers: the boxes of the labs.
        declared: the labs' declarations, in the same order.
        owner: the host's key.
        held: the layers that labs have had, by their names.
        with_all_labs: see `majority_cuts`.
    """
    offers = [replace(offer, person=lab_of(offer.name)) for offer in offers]
    stages_per_box = 2 if all(len(lab.participants) > 1 for lab in declared) else 1
    planned = majority_cuts(config, offers, held=held, stages_per_box=stages_per_box, with_all_labs=with_all_labs)
    return planned, [_signed_cut(config, cut, offers, declared, owner) for cut in planned.cuts]


def _signed_cut(
    config: RunConfig, cut: MajorityCut, offers: Sequence[DeclaredOffer], declared: Sequence[Declaration], owner: Owner
) -> SignedCut:
    founders = []
    seats = {}
    boxes = {offer.name: offer for offer in offers}
    for lab in declared:
        # A key belongs to no node. The lab's first one speaks for it, so that has a stage whichever nodes a cut uses.
        stages = [stage for stage, seat in enumerate(cut.seats) if seat.lab == lab.boxes[0].name]
        stages.sort(key=lambda stage: not boxes[cut.seats[stage].box].on_gpu)
        for number, (stage, key) in enumerate(zip(stages, lab.participants, strict=False)):
            planned = cut.seats[stage]
            founders.append(Member(key.peer_id, key.name, stage, ""))
            seat = seat_plan(boxes[planned.box], planned.degrees)
            seats[key.name] = replace(seat, node=0 if lab.second else number)
    signature = founding_signature(config.run_id, owner, founders)
    return SignedCut(tuple(founders), signature, cut.layers_per_stage, seats, cut.step_s, cut.save_s)


def _seat_layers(config: RunConfig, cuts: Collection[SignedCut]) -> dict[str, frozenset[int]]:
    """Return the layers that each participant has in any of the cuts, by its peer id."""
    layers: dict[str, frozenset[int]] = {}
    for cut in cuts:
        model = LayerShares.of(config.model, with_layout(config, cut).layout)
        for founder in cut.founders:
            layers[founder.peer_id] = layers.get(founder.peer_id, frozenset()) | model.layers([founder.stage])
    return layers


def _with_second_seats(present: Present, declared: Sequence[Declaration]) -> Mapping[str, Application]:
    seats = {}
    for lab in declared:
        first = present[lab.boxes[0].peer_id]
        for key in lab.participants:
            seats[key.peer_id] = present.get(key.peer_id) or first.named(key.name, first.offer.person)
    return seats

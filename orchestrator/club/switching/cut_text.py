"""Describes cuts to the people who approve them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import groupby

from orchestrator.club.formats.labs import SignedCut
from orchestrator.club.log.state import ClubState
from orchestrator.telemetry.format.text import share
from orchestrator.telemetry.incidents.incident import names
from orchestrator.trustees.members import FURTHER_MACHINE


def cut_lines(cuts: Iterable[SignedCut]) -> Iterator[str]:
    """Yield a line for each cut: its labs, and who holds how many layers in which order. `4+4` are two stages."""
    for cut in cuts:
        labs = {founder.stage: FURTHER_MACHINE.sub("", founder.name) for founder in cut.founders}
        ranges = groupby(enumerate(cut.layers_per_stage), key=lambda pair: labs[pair[0]])
        stages = ", ".join(f"{lab} {'+'.join(str(layers) for _, layers in own)}" for lab, own in ranges)
        *others, last = sorted(set(labs.values()))
        yield f"With {', '.join(others)} and {last}, a step takes about {cut.step_s:.3g} s. Layers in order: {stages}."


def held_layers(state: ClubState) -> dict[str, frozenset[int]]:
    """Return all layers that each lab may ever have had readable, also one that has left, by the lab's name."""
    held: dict[str, frozenset[int]] = {}
    for seat in (*state.charter.seats, *state.charter.removed):
        lab = FURTHER_MACHINE.sub("", seat.name)
        held[lab] = held.get(lab, frozenset()) | seat.layers
    return held


def later_cut_lines(before: ClubState, after: ClubState) -> Iterator[str]:
    """Yield what the trustees agree to when they cut their training anew."""
    assert after.later_cuts is not None
    yield "The training goes on with these cuts, in place of its present ones."
    yield from cut_lines(after.later_cuts.cuts)
    if after.model.limit != before.model.limit:
        yield f"A lab may then hold {share(after.model.limit)} of the model, in place of {share(before.model.limit)}."
    model = after.model.layer_shares
    held = {lab: layers for lab, layers in held_layers(after).items() if layers}
    shares = ", ".join(f"{lab} {share(model.share(layers))}" for lab, layers in held.items())
    yield f"Over all earlier and new cuts, the labs hold these shares of the model: {shares}."
    yield f"As few as {model.fewest_with_all(held.values())} labs together have the whole model."
    training = {founder.name for founder in before.notice.founders if after.charter.seat(founder.peer_id) is None}
    if leaving := sorted({FURTHER_MACHINE.sub("", name) for name in training}):
        yield (
            f"If the job of {names(leaving)} still trains, agree only after it has ended with `scancel`. Otherwise "
            "the steps after the last checkpoint are lost."
        )

"""Pure rules for the entries with which labs approve other cuts, and go on with another of their approved ones."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Collection, Iterator
from dataclasses import replace

from actors.steps.consensus.committee import founding_text
from actors.transport.security.identity import authority_id, is_signed
from checkpoint.format.names import CheckpointId
from checkpoint.format.seal import OWNER
from checkpoint.sealing.admissions import spans_of
from checkpoint.sealing.format.charter import Charter, Seat
from checkpoint.sealing.format.keys import PublicKey
from orchestrator.club.formats.charters import charter_settings
from orchestrator.club.formats.labs import LabsPlan, SignedCut
from orchestrator.club.formats.notice import OF_A_START, CutStart, Notice
from orchestrator.club.log.changes import CutAnew, SignCuts, SwitchCut
from orchestrator.club.log.run_rules import commit_of
from orchestrator.club.log.state import ClubState, signed_notice
from orchestrator.run.participants.founding import voters_of
from orchestrator.telemetry.records.genesis import fingerprint
from orchestrator.trustees.members import FURTHER_MACHINE
from orchestrator.trustees.stored_runs import endorsement_text

UNSIGNED = "The new host has not signed the cuts that are approved now. It repeats `tessera host --take-over`."
MAX_BRANCHES = 32
"""What older ones have given up has long been deleted."""


def switched(state: ClubState, switch: SwitchCut) -> ClubState:
    """Return the state in which the training goes on with another cut. Raises ValueError with one sentence."""
    before = state.notice
    plan = state.labs
    if before.in_training is None or plan is None or not 0 <= switch.cut < len(plan.cuts):
        raise ValueError("The club trains with no such cut.")
    settings = json.loads(switch.settings)
    if not isinstance(settings, dict) or not all(key.startswith(OF_A_START) for key in settings):
        raise ValueError("It would change settings that the labs have approved.")
    applied = state.applied_settings + switch.applied_settings
    if not state.applied_settings <= applied <= len(state.settings):
        raise ValueError("Its checkpoint has changes of settings that the trustees have not agreed on.")
    charter = state.charter
    cut = plan.cuts[switch.cut]
    _check_layers(cut, charter)
    settings |= {f"checkpoint.{name}": value for name, value in charter_settings(state.charters).items()}
    of_host = json.loads(state.run)["notice"]["settings"]
    # A threshold among the settings counts as chosen, and would then stay when a trustee leaves.
    if of_host.get("checkpoint.threshold") or charter.threshold != len(charter.trustees) // 2 + 1:
        settings["checkpoint.threshold"] = charter.threshold
    if state.later_cuts is not None:
        settings |= state.later_cuts.settings
    # A stage can answer with an earlier version only in that one's cut.
    if of_host.get("serve.published"):
        settings |= {"serve.published": "", "serve.versions": [], "serve.while_training": False}
    sealed = None
    if state.endorsement:
        if former := _earlier_owners(state, settings.get("checkpoint.first_timeline")):
            settings["checkpoint.earlier_owners"] = former
        sealed = {"sealed": {"keys": {OWNER: charter.owner}, "endorsement": state.endorsement}}
    start = CutStart(before.number + 1, cut, settings, state.club, charter.digest, charter.host, sealed)
    run = start.added_to(state.run.encode()).decode()
    after = signed_notice(run, state.charters)
    returns = {commit_of(change) for change in state.settings[state.applied_settings : applied]}
    _check_checkpoint(before, after, returns)
    rollbacks = enumerate(switch.rollbacks, before.first_timeline + 1)
    branches = (*state.branches, *rollbacks, (after.first_timeline, after.first_commit))
    return replace(state, run=run, applied_settings=applied, branches=branches[-MAX_BRANCHES:])


def _earlier_owners(state: ClubState, timeline: object) -> list[str]:
    """Return `checkpoint.earlier_owners` for the run that follows the present one, and begins with a timeline."""
    notice = state.notice
    text = founding_text(notice.run_id, voters_of(notice.founders))
    former = sorted({one.authority for one in state.charters} - {state.charter.authority})
    signers = (one for one in former if is_signed(authority_id(one.encode()), text, bytes.fromhex(notice.founding)))
    named = notice.settings.get("checkpoint.earlier_owners", ())
    return [*named, *(f"{fingerprint(signer)}:{timeline}" for signer in signers)]


def why_not_begun(plan: LabsPlan, notice: Notice, charter: Charter) -> str:
    """Return why the host's notice cannot begin a later run of labs with a plan; an empty text if it can."""
    layers = tuple(notice.settings.get("layout.layers_per_stage", ()))
    cut = next((cut for cut in plan.cuts if (cut.founders, cut.layers_per_stage) == (notice.founders, layers)), None)
    if cut is None or notice.labs is None or notice.labs.cuts != plan.cuts:
        return "Its cuts are not those that the labs have approved."
    try:
        _check_layers(cut, charter)
    except ValueError as error:
        return str(error)
    return ""


def _check_checkpoint(before: Notice, after: Notice, returns: Collection[int | None]) -> None:
    """Only the trustees send a training to a checkpoint of an earlier cut. `returns` has the commits that they name."""
    first = after.settings.get("checkpoint.first_timeline")
    timeline, commit, manifest = _resumed(after)
    if after.settings.get("checkpoint.is_restart"):  # from the initial weights
        if any(_resumed(before)) or any(value is not None for value in _resumed(after)):
            raise ValueError("It begins the training again, although that has a checkpoint.")
        if not (type(first) is int and first > before.first_timeline):
            raise ValueError("Its timeline does not follow on that of the present run.")
        return
    if not (type(first) is int and type(timeline) is int and type(commit) is int and manifest):
        raise ValueError("It names no checkpoint.")
    is_of_run = _resumed(after) == _resumed(before) or timeline >= before.first_timeline
    is_of_training = before.in_training is not None and timeline >= before.in_training.first_timeline
    is_chosen = commit in returns and (is_of_training or _is_of_parent(before, timeline, commit, manifest))
    if not ((is_of_run or is_chosen) and first > max(timeline, before.first_timeline)):
        raise ValueError("Its checkpoint is not one of the present run, or its timeline does not follow on that.")


def _is_of_parent(notice: Notice, timeline: int, commit: int, manifest: object) -> bool:
    """Whether a checkpoint is the one with which a later version has begun. No other of an earlier version will do."""
    parent = notice.parent
    if parent is None or not parent.is_usable:
        return False
    return (parent.checkpoint, parent.manifest) == (CheckpointId(timeline, commit).folder, manifest)


def _resumed(notice: Notice) -> tuple[object, ...]:
    return tuple(notice.settings.get(f"checkpoint.resume_{name}") for name in ("timeline", "commit", "manifest"))


def stage_layers(cut: SignedCut, stage: int) -> range:
    """Return the layers of a stage as shares count them: the embedding is layer 0, and the head the last one."""
    blocks = cut.layers_per_stage
    return range(1 + sum(blocks[:stage]) - (stage == 0), 1 + sum(blocks[: stage + 1]) + (stage == len(blocks) - 1))


def _check_layers(cut: SignedCut, charter: Charter) -> None:
    """The log has checked each seat against its lab's share, so no cut may go beyond the seats."""
    for founder in cut.founders:
        seat = charter.seat(founder.peer_id)
        if seat is None or not seat.layers.issuperset(stage_layers(cut, founder.stage)):
            raise ValueError(f"{founder.name} is not admitted to the layers of stage {founder.stage}.")


def with_later_cuts(state: ClubState, change: CutAnew) -> tuple[ClubState, Charter]:
    """Return the state with other approved cuts, and the charter with their layers. Raises ValueError.

    A seat keeps the layers that it has had, so a lab's share counts all cuts and all time.
    """
    notice = state.notice
    charter = state.charter
    if notice.in_training is None or notice.labs is None or state.is_ordered_by_host or not change.cuts:
        raise ValueError("Only a club of labs that trains can be cut anew.")
    if not state.model.limit <= change.limit <= 1:
        raise ValueError(f"A lab may have held {state.model.limit:.0%} of the model, so the limit cannot be lower.")
    model = replace(state.model, limit=change.limit)
    seats = {seat.key: seat for seat in charter.seats}
    for key, name, layers in _held(change, len(model.shares), notice.run_id, charter):
        seat = seats.get(key) or Seat(name, change.people.get(name, ""), key, ())
        if charter.has_removed(key, name) or seat.name != name or not seat.person:
            raise ValueError(f"{name} was removed from the club, or has another key there.")
        seats[key] = replace(seat, spans=spans_of(seat.layers.union(layers)))
    known = (*seats.values(), *charter.removed)
    for seat in seats.values():
        # The request names the group of a new seat, but the lab of its name is the one that runs it.
        lab = FURTHER_MACHINE.sub("", seat.name)
        own = [other for other in known if other.person == seat.person or FURTHER_MACHINE.sub("", other.name) == lab]
        held = frozenset[int]().union(*(other.layers for other in own))
        if not model.layer_shares.allows(held):
            raise ValueError(f"{own[0].name} would have had {model.layer_shares.share(held):.1%} of the model.")
    return replace(state, model=model, later_cuts=change), replace(charter, seats=tuple(sorted(seats.values())))


def _held(change: CutAnew, layers: int, run_id: str, charter: Charter) -> Iterator[tuple[str, str, range]]:
    """Yield the key, the name and the layers of each stage of each cut, after checking that cut."""
    for cut in change.cuts:
        stages = sorted(founder.stage for founder in cut.founders)
        is_whole = stages == list(range(len(cut.layers_per_stage))) and sum(cut.layers_per_stage) + 2 == layers
        if not is_whole or min(cut.layers_per_stage) < 1 or cut.seats.keys() != {one.name for one in cut.founders}:
            raise ValueError("One of its cuts does not cover the model.")
        if not _is_signed(cut, run_id, charter):
            raise ValueError("The host has not signed one of its cuts.")
        yield from ((one.peer_id, one.name, stage_layers(cut, one.stage)) for one in cut.founders)


def _is_signed(cut: SignedCut, run_id: str, charter: Charter) -> bool:
    text = founding_text(run_id, voters_of(cut.founders))
    return is_signed(authority_id(charter.authority.encode()), text, bytes.fromhex(cut.founding))


def with_signatures(state: ClubState, change: SignCuts) -> ClubState:
    """Return the state in which the approved cuts have other signatures; see `is_signed_by_host`. Raises ValueError."""
    plan = state.labs
    if plan is None or not plan.cuts or len(plan.cuts) != len(change.foundings):
        raise ValueError(UNSIGNED)
    cuts = tuple(replace(cut, founding=founding) for cut, founding in zip(plan.cuts, change.foundings, strict=True))
    later = state.later_cuts
    if later is None:
        later = CutAnew((), {}, state.model.limit, state.notice.settings["checkpoint.keepers"], plan.switch_s)
    return replace(state, later_cuts=replace(later, cuts=cuts), endorsement=change.endorsement)


def is_signed_by_host(state: ClubState) -> bool:
    """Whether a host who has taken over has signed all that a switch needs."""
    charter = state.charter
    run_id = state.notice.run_id
    cuts = state.labs.cuts if state.labs else ()
    with contextlib.suppress(ValueError):  # any member may have asked for it
        text = endorsement_text(run_id, charter.authority)
        is_endorsed = PublicKey.parse(charter.owner).has_signed(text, bytes.fromhex(state.endorsement))
        return is_endorsed and all(_is_signed(cut, run_id, charter) for cut in cuts)
    return False

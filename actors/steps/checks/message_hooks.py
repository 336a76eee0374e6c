"""Says who may send each message of a spot check, and to whom; see `actors.steps.sender_rules`.

A neighbour of the checked member, the *witness*, signs an order that names the *twin*, the replica that recomputes the
pass. A message with such an order is accepted only between the participants that the order names.
"""

from __future__ import annotations

from actors.steps.checks.messages import (
    Accusation,
    CheckRequest,
    CheckResult,
    Dispute,
    InputsDisputed,
    PartAccusation,
    PassSigned,
    Recorded,
    RecordMissing,
    RecordRequest,
)
from actors.steps.consensus.membership_messages import GrantPardon
from actors.steps.consensus.schema import Message
from actors.steps.sender_rules import Rule
from actors.steps.shared.step_state import StepContext
from actors.steps.shared.verdict import is_signed

SEED_BYTES = 16


def order_error(
    context: StepContext, sender: str, message: CheckRequest | RecordRequest | Recorded | RecordMissing | PassSigned
) -> str:
    """Return what is wrong with a message that has a witness's order; empty if nothing is."""
    order = message.order
    me = context.me.peer_id
    stages = context.setup.stages
    exists = (
        0 <= order.index < context.setup.most_microbatches and 0 <= order.stage < len(order.route.replicas) == stages
    )
    if not (exists and order.step_id == message.step_id and len(order.seed) == SEED_BYTES):
        return "there is no such pass"
    possible_witnesses = order.neighbours[1:] if order.stage == 0 else order.neighbours  # an origin is no witness
    if order.witness not in possible_witnesses or order.checked == order.twin:
        return "its witness is no neighbour of the member that is checked, or its twin is that member"
    match message:
        case CheckRequest():
            fits = (sender, me) == (order.witness, order.twin)
        case RecordRequest():
            # The twin asks a neighbour for tensors. Inside one cluster, it also asks the checked member to sign.
            fits = sender == order.twin and (me in order.neighbours or (order.is_unsigned and me == order.checked))
            fits = fits and order.stage in context.decision.assignments.get(sender, ())
        case Recorded(boundary=boundary):
            # The earlier neighbour sends what has crossed boundary `stage - 1`, and the later one boundary `stage`.
            fits = me == order.twin and (sender, boundary - order.stage) in zip(order.neighbours, (-1, 0), strict=False)
        case PassSigned():
            fits = (sender, me) == (order.checked, order.twin)
        case _:  # RecordMissing
            fits = me == order.twin and sender in (*order.neighbours, order.checked if order.is_unsigned else "")
    if not fits:
        return "the check does not concern these two participants"
    return "" if is_signed(context.proofs, order.witness, order) else "the witness has not signed it"


RULES: dict[type[Message], Rule | None] = {
    CheckRequest: order_error,
    RecordRequest: order_error,
    Recorded: order_error,
    RecordMissing: order_error,
    PassSigned: order_error,
    CheckResult: None,
    PartAccusation: None,
    InputsDisputed: None,
    Accusation: None,
    Dispute: None,
    GrantPardon: None,
}

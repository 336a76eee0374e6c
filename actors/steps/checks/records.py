"""Keeps the tensors that cross this stage's boundaries, so that a neighbour's pass can be recomputed as a spot check.

`Witness` calls it for each training tensor. It signs what leaves, verifies the signatures of what arrives, and keeps
both in a `Record`. Such a signature on the hashes of a pass's inputs and output is an *answer*. A *twin*, the replica
that recomputes a pass, gets the records of the checked member's two neighbours. So a check needs nothing from that
member, which cannot refuse it.

Hashes and copies of large tensors take time. So in a step that begins without any twin, nothing is signed or kept.

Inside one cluster, the checks look for faulty hardware and not for lies. So the records are kept, mostly as *handles*
that refer to tensors on a device, but a member hashes and signs a pass only when a twin asks for it. Once a *guest*
joins from outside the cluster, passes are signed as in other runs, and their tensors take the encrypted links.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cached_property

from actors.steps.checks.messages import CheckOrder, PassSigned, Recorded, RecordMissing, RecordRequest
from actors.steps.consensus.evidence import SignedAnswer
from actors.steps.consensus.planned_route import PlannedRoute, PlanNumber
from actors.steps.pipeline.messages import Backward, Forward
from actors.steps.shared.arrays import tensors_digest
from actors.steps.shared.effects import ReadTokens
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.part import Part, on_message
from actors.steps.shared.shard_jobs import Payload, Purpose, Tensors, TokensOf
from actors.steps.shared.step_state import StepContext
from actors.steps.shared.verdict import is_signed, signed

# Limits on the records of finished microbatches. With fewer, more checks find nothing to compare; more take memory.
MAX_RECORDS = 256
MAX_BYTES = 256 << 20
MIN_RECORDS = 4

MAX_WAITING = 16
"""The limit on the checks that wait for one gradient, for one pass's signatures, or for token ids."""


def copied(tensors: Tensors) -> Tensors:
    """Copy received tensors in order to keep them: a link is not read while too many of its messages are held."""
    return tuple(array.copy() for array in tensors)


@dataclass
class Crossing:
    """The tensors of one message that has crossed a boundary of this stage."""

    tensors: Tensors = ()
    answer: SignedAnswer | None = None
    """The sender's signed answer, if the message has come from a neighbour."""

    @cached_property
    def digest(self) -> bytes:
        """The hash of its tensors; empty without any."""
        return tensors_digest(self.tensors) if self.tensors else b""


@dataclass
class Record:
    """The four messages of one microbatch's pass through this stage, on one route."""

    route: PlannedRoute
    given: Crossing
    """The stage's input."""
    sent: Crossing = field(default_factory=Crossing)
    """The stage's activation."""
    gradient: Crossing = field(default_factory=Crossing)
    """The gradient of what was sent."""
    returned: Crossing = field(default_factory=Crossing)
    """The gradient of the input."""
    waiting: list[CheckOrder] = field(default_factory=list)
    """Checks that need `gradient`, which is not here yet."""
    size: float = -1.0
    """The size of the input; see `Computed`, also for the next field."""
    turn: float = -1.0
    is_unsigned: bool = False
    """Whether the pass is signed only on demand."""
    unsigned_checks: list[CheckOrder] = field(default_factory=list)
    """Checks of this member whose twins wait for its signatures, until the microbatch is done here."""

    @property
    def nbytes(self) -> int:
        """The bytes of all tensors in this record."""
        crossings = (self.given, self.sent, self.gradient, self.returned)
        return sum(array.nbytes for crossing in crossings for array in crossing.tensors)


class Records(Part):
    """Keeps a `Record` of each training microbatch of the step under way, and serves them to twins.

    A record has the four messages of a pass, in the order of their numbers:

        earlier stage  -- 1 given -->     this stage  -- 2 sent -->      later stage
                       <-- 4 returned --              <-- 3 gradient --

    `take_activation` opens a record, `sign` adds each result, and `take_gradient` the gradient. `sign` of the backward
    pass closes the record. Before that, `keeps_unsigned` takes the microbatches of a run inside one cluster, and
    `is_exempt` those of a step that began without twins.
    """

    def __init__(self, context: StepContext) -> None:
        super().__init__(context)
        self._open: dict[int, Record] = {}
        self._done: dict[tuple[int, PlanNumber], Record] = {}
        """(Microbatch, plan of its route) -> finished record, the oldest first."""
        self._nbytes = 0
        self._unread: list[tuple[TokensOf, CheckOrder]] = []
        """The checks whose token ids are being read from the corpus."""
        self._began_with_twins: bool | None = None
        """Whether any stage had a second replica when the step began; None if this process has not seen it begin."""
        self._began_in_one_cluster = context.setup.has_direct_links

    def decided(self, change: DecisionChange) -> None:
        """Forget the records of work that is over, and note what determines whether the next step is signed."""
        if change.ends_work or change.stage_changed:
            self._open = {}
            self._done = {}
            self._nbytes = 0
            self._unread = []
        if change.ends_work:
            context = self._context
            has_missed_decision = change.decision.slot != change.before.slot + 1
            has_twins = any(len(context.view.replicas(stage)) > 1 for stage in range(context.setup.stages))
            # Until a guest has its stage, the others may have begun the step without signatures.
            is_unknown_guest = bool(context.setup.ticket) and context.me.peer_id not in change.decision.assignments
            self._began_with_twins = None if has_missed_decision or is_unknown_guest else has_twins
            self._began_in_one_cluster = context.paths.is_one_cluster

    def keeps_unsigned(self, message: Forward | Backward, payload: Payload) -> bool:
        """Keep what arrives of a microbatch that is signed only on demand; return False for other microbatches."""
        if message.signed or not self._began_in_one_cluster or self._began_with_twins is False:
            return False
        if isinstance(message, Forward) and message.purpose is not Purpose.TRAIN:
            return True
        tensors = copied(payload) if isinstance(payload, tuple) else ()
        if isinstance(message, Backward):
            if (record := self._open.get(message.index)) is not None and record.is_unsigned:
                self._take_gradient(record, Crossing(tensors))
            return record is None or record.is_unsigned
        self.drop(message.index)
        self._open[message.index] = Record(message.route, Crossing(tensors), is_unsigned=True)
        return True

    def is_exempt(self, message: Forward | Backward) -> bool:
        """Whether a message belongs to a microbatch that nobody signs. Stage 0 decides that, and later ones follow."""
        if message.signed or not self._context.is_trusted:
            return False
        if isinstance(message, Backward):
            return self._began_with_twins is not True and message.index not in self._open
        if message.purpose is not Purpose.TRAIN:
            return False
        # If this process has missed the step's beginning, a later stage believes an unsigned input, and stage 0 signs.
        is_exempt = self._began_with_twins is False or (self._began_with_twins is None and message.stage > 0)
        if is_exempt:
            self.drop(message.index)  # that of an earlier route
        return is_exempt

    # What arrives, and what leaves

    def take_activation(self, message: Forward, payload: Payload) -> bool:
        """Keep the input of a microbatch; return False if its sender has not signed it."""
        given = Crossing()
        if isinstance(payload, tuple):
            given = Crossing(copied(payload))
        if message.stage > 0:
            given.answer = self._answer(message, message.stage - 1, -1, given.digest)
            if given.answer is None:
                return False
        if message.index in self._open:
            self._close(message.index)
        self._open[message.index] = Record(message.route, given)
        return True

    def take_gradient(self, message: Backward, tensors: Tensors) -> bool:
        """Keep the gradient of what was sent; return False if its sender has not signed it."""
        record = self._open.get(message.index)
        gradient = Crossing(copied(tensors))
        gradient.answer = self._answer(message, message.stage + 1, 1, gradient.digest)
        if record is None or gradient.answer is None or gradient.answer.inputs[0] != record.sent.digest:
            return False
        self._take_gradient(record, gradient)
        return True

    def _take_gradient(self, record: Record, gradient: Crossing) -> None:
        record.gradient = gradient
        while record.waiting:
            order = record.waiting.pop()
            self._send(order, order.stage - 1, gradient, is_gradient=True)

    def _answer(self, message: Forward | Backward, stage: int, direction: int, output: bytes) -> SignedAnswer | None:
        """Verify a message's signatures. Return the answer of its sender in `stage`, or None if they are not valid.

        The sender has to sign the hash `output`, and to attach the answer of its own neighbour, one stage further in
        `direction` (-1 for an activation, 1 for a gradient). That answer's output has to be the sender's input.
        Otherwise the sender could sign inputs that no twin will ever get.
        """
        context = self._context
        route = message.route
        stages = [number for number in (stage, stage + direction) if 0 <= number <= context.last_stage]
        if len(message.signed) != len(stages):
            return None
        input_count = 2 if direction > 0 else 1  # a backward pass also has the incoming gradient
        for signer_stage, answer in zip(stages, message.signed, strict=True):
            peer = route.replicas[signer_stage]
            claimed = (answer.peer, answer.step_id, answer.index, answer.stage, len(answer.inputs), answer.output)
            if claimed != (peer, message.step_id, message.index, signer_stage, input_count, output):
                return None
            if answer.inner_steps < 0 or not is_signed(context.proofs, peer, answer):
                return None
            output = answer.inputs[-1]
        first = message.signed[0]
        if first.inner_steps > self._most_inner_steps():
            return None
        # The input's hash is empty only for the last stage's gradient, and for token ids that stage 0 has read itself.
        has_input = len(stages) == 2 or (direction < 0 and route.origin != first.peer)
        return first if has_input == bool(first.inputs[-1]) else None

    def _most_inner_steps(self) -> int:
        """Return how many inner steps a neighbour can have taken.

        The plan does not tell: after a restart, the leader may begin a round again of which a neighbour has done most.
        """
        context = self._context
        return context.setup.rounds.length(context.step) if context.is_local(context.step) else 0

    def sign(self, index: int, tensors: Tensors, inner_steps: int, *, backward: bool) -> tuple[SignedAnswer, ...]:
        """Keep an outgoing result. Return its signed answer and the answer that came with its input, if any."""
        record = self._open[index]
        if backward:
            record.returned = Crossing(tensors)
            self._close(index)
        else:
            record.sent = Crossing(tensors)
        if record.is_unsigned or (backward and self._context.me.stage == 0):
            return ()
        cause = record.gradient if backward else record.given
        answer = self._signed_answer(index, record, inner_steps, backward=backward)
        return (answer, *([cause.answer] if cause.answer else []))

    def _signed_answer(self, index: int, record: Record, inner_steps: int, *, backward: bool) -> SignedAnswer:
        context = self._context
        me = context.me
        inputs = (record.given.digest, record.gradient.digest) if backward else (record.given.digest,)
        output = record.returned if backward else record.sent
        answer = SignedAnswer(me.peer_id, context.step_id, index, me.stage, inner_steps, inputs, output.digest)
        return signed(context.proofs, answer)

    def is_under_way(self, index: int) -> bool:
        """Whether a microbatch was taken with its signatures, and is not done."""
        return index in self._open

    def under_way(self, index: int) -> Record:
        """Return the record of a microbatch that was taken, and is not done."""
        return self._open[index]

    def drop(self, index: int) -> None:
        """Close the record of a microbatch whose gradient will not come, so that it can make room for others."""
        if index in self._open:
            self._close(index)

    def _close(self, index: int) -> None:
        """Sign a record for the twins that wait, file it as finished, and evict the oldest beyond the limits."""
        record = self._open.pop(index)
        while record.unsigned_checks:
            self._sign_for_twin(record.unsigned_checks.pop(), record)
        if (before := self._done.pop((index, record.route.plan), None)) is not None:
            self._nbytes -= before.nbytes
        self._done[index, record.route.plan] = record
        self._nbytes += record.nbytes
        while len(self._done) > MAX_RECORDS or (self._nbytes > MAX_BYTES and len(self._done) > MIN_RECORDS):
            self._nbytes -= self._done.pop(next(iter(self._done))).nbytes

    # For twins

    @on_message(RecordRequest)
    def requested(self, peer: str, message: RecordRequest) -> None:
        """Send a twin what it asks for, or `RecordMissing`. `sender_rules` has verified the witness's order."""
        order = message.order
        if order.is_unsigned and order.checked == self._context.me.peer_id:
            is_here = self._sign_on_demand(order)
        else:
            is_here = self._send_tokens(order) if order.stage == 0 else self.hand_over(order)
        if not is_here:
            self._context.send(peer, RecordMissing(message.step_id, order))

    def _sign_on_demand(self, order: CheckOrder) -> bool:
        """Sign an own pass, now or when it is done; return False if it is not here. Stage 0 returns no gradient."""
        done = self._done.get((order.index, order.route.plan))
        record = done or self._open.get(order.index)
        if record is None or record.route != order.route or len(record.unsigned_checks) >= MAX_WAITING:
            return False
        if done is not None or order.stage == 0:
            self._sign_for_twin(order, record)
        else:
            record.unsigned_checks.append(order)
        return True

    def _sign_for_twin(self, order: CheckOrder, record: Record) -> None:
        answers = []
        if record.sent.tensors:
            answers.append(self._signed_answer(order.index, record, inner_steps=0, backward=False))
        if record.returned.tensors and order.stage != 0:  # stage 0 returns no gradient
            answers.append(self._signed_answer(order.index, record, inner_steps=0, backward=True))
        self._context.send(order.twin, PassSigned(order.step_id, order, tuple(answers)))

    def hand_over(self, order: CheckOrder) -> bool:
        """Send a twin what has crossed the boundary to the member that is checked; return False if it is not here."""
        context = self._context
        key = (order.index, order.route.plan)
        if (record := self._done.pop(key, None)) is not None:
            self._done[key] = record  # now the newest, and evicted last, since another twin may need it
        record = record or self._open.get(order.index)
        if record is None or record.route != order.route:
            return False
        if order.stage < context.me.stage:
            activation = record.given
            gradient = record.returned
            boundary = order.stage
        else:
            activation = record.sent
            gradient = record.gradient
            boundary = order.stage - 1
        # A later stage's gradient may still be on its way. `_take_gradient` then sends it on.
        may_wait = order.stage > context.me.stage and len(record.waiting) < MAX_WAITING
        if not activation.tensors or not (gradient.tensors or may_wait):
            return False
        self._send(order, boundary, activation, is_gradient=False)
        if not gradient.tensors:
            record.waiting.append(order)
        elif order.stage > 0:  # stage 0 sends no gradient that could be compared
            self._send(order, boundary, gradient, is_gradient=True)
        return True

    def _send(self, order: CheckOrder, boundary: int, crossing: Crossing, *, is_gradient: bool) -> None:
        message = Recorded(order.step_id, order, boundary, is_gradient, crossing.answer)
        self._context.send(order.twin, message, crossing.tensors)

    def _send_tokens(self, order: CheckOrder) -> bool:
        """Read the token ids for a check of stage 0, and then send them. Return False if that is not possible."""
        context = self._context
        if not (context.held.data_ok and context.has_rows) or len(self._unread) >= MAX_WAITING:
            return False
        tokens = TokensOf(*context.place(order.index), Purpose.TRAIN)
        self._unread.append((tokens, order))
        if context.reads_tokens:
            context.out.append(ReadTokens(tokens))
        else:
            self.tokens_read(tokens)
        return True

    def tokens_read(self, tokens: TokensOf) -> None:
        """Send token ids to the twins that wait for them."""
        for order in [order for wanted, order in self._unread if wanted == tokens]:
            self._unread.remove((tokens, order))
            self._context.send(order.twin, Recorded(order.step_id, order, boundary=-1, is_gradient=False), tokens)

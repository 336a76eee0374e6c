"""What has crossed this participant's boundaries: it signs what it sends, checks the signatures of what it gets, and
keeps both for twins. So a check needs nothing from the member that is checked, which cannot refuse it.

Hashes and copies of large tensors take time. So in a step that begins without any twin, nothing is signed or kept.

Inside one cluster, the checks look for faulty hardware and not for lies. So the records are kept, mostly as handles,
but a member hashes and signs a pass only when a twin asks for it. Once a guest joins, passes are signed as in other
runs, and their tensors take the encrypted links.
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

# Of the microbatches that are done here. With fewer, more checks find nothing to compare; more take memory.
MAX_RECORDS = 256
MAX_BYTES = 256 << 20
MIN_RECORDS = 4

MAX_WAITING = 16
"""Twins that wait for a gradient, or for token ids."""


def copied(tensors: Tensors) -> Tensors:
    """Return tensors that can be kept: a link is not read while too many of its messages are."""
    return tuple(array.copy() for array in tensors)


@dataclass
class Crossing:
    """One message."""

    tensors: Tensors = ()
    answer: SignedAnswer | None = None
    """If a neighbour has sent it."""

    @cached_property
    def digest(self) -> bytes:
        """The hash of its tensors; empty without any."""
        return tensors_digest(self.tensors) if self.tensors else b""


@dataclass
class Record:
    """One microbatch on one route."""

    route: PlannedRoute
    given: Crossing
    """The stage's input."""
    sent: Crossing = field(default_factory=Crossing)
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
    unsigned_checks: list[CheckOrder] = field(default_factory=list)
    """Checks of this member whose twins wait for its signatures, until the microbatch is done here."""

    @property
    def nbytes(self) -> int:
        """The bytes of all tensors in this record."""
        return sum(
            array.nbytes for one in (self.given, self.sent, self.gradient, self.returned) for array in one.tensors
        )


class Records(Part):
    """The training microbatches of the step under way."""

    def __init__(self, context: StepContext) -> None:
        super().__init__(context)
        self._open: dict[int, Record] = {}
        self._done: dict[tuple[int, PlanNumber], Record] = {}
        """The oldest first."""
        self._nbytes = 0
        self._unread: list[tuple[TokensOf, CheckOrder]] = []
        self._began_with_twins: bool | None = None
        """Whether any stage had a second replica when the step began; None if this process has not seen it begin."""
        self._began_in_one_cluster = context.setup.has_direct_links

    def decided(self, change: DecisionChange) -> None:
        """Forget work that is over."""
        if change.ends_work or change.stage_changed:
            self._open = {}
            self._done = {}
            self._nbytes = 0
            self._unread = []
        if change.ends_work:
            context = self._context
            has_missed_one = change.decision.slot != change.before.slot + 1
            has_twins = any(len(context.view.replicas(stage)) > 1 for stage in range(context.setup.stages))
            # Until a guest has its stage, the others may have begun the step without signatures.
            is_unknown_guest = bool(context.setup.ticket) and context.me.peer_id not in change.decision.assignments
            self._began_with_twins = None if has_missed_one or is_unknown_guest else has_twins
            self._began_in_one_cluster = context.paths.is_one_cluster

    def keeps_unsigned(self, message: Forward | Backward, payload: Payload) -> bool:
        """Keep what arrives of a microbatch that is signed only on demand; return False if it is another one."""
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
        """Whether a message belongs to a microbatch that nobody signs. Its first stage decides that."""
        if message.signed or not self._context.is_trusted:
            return False
        if isinstance(message, Backward):
            return self._began_with_twins is not True and message.index not in self._open
        if message.purpose is not Purpose.TRAIN:
            return False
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

    def _answer(self, message: Forward | Backward, stage: int, way: int, output: bytes) -> SignedAnswer | None:
        """Return the valid answer of the neighbour in `stage`. Its input has to be what its own neighbour has signed,
        which lies further in direction `way`: else it could sign inputs that no twin will ever get."""
        context = self._context
        route = message.route
        stages = [one for one in (stage, stage + way) if 0 <= one <= context.last_stage]
        if len(message.signed) != len(stages):
            return None
        for one, answer in zip(stages, message.signed, strict=True):
            peer = route.replicas[one]
            about = (answer.peer, answer.step_id, answer.index, answer.stage, len(answer.inputs), answer.output)
            if about != (peer, message.step_id, message.index, one, 1 + (way > 0), output):
                return None
            if answer.inner_steps < 0 or not is_signed(context.proofs, peer, answer):
                return None
            output = answer.inputs[-1]
        first = message.signed[0]
        if first.inner_steps > self._most_inner_steps():
            return None
        has_input = len(stages) == 2 or (way < 0 and route.origin != first.peer)
        return first if has_input == bool(first.inputs[-1]) else None

    def _most_inner_steps(self) -> int:
        """Return how many inner steps a neighbour can have taken.

        The plan does not tell: after a restart, the leader may begin a round again of which a neighbour has done most.
        """
        context = self._context
        return context.setup.rounds.length(context.step) if context.is_local(context.step) else 0

    def sign(self, index: int, tensors: Tensors, inner_steps: int, *, backward: bool) -> tuple[SignedAnswer, ...]:
        """Keep what leaves for a neighbour; return what travels with it."""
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
        """No gradient will come for a microbatch, so its record may make room for others."""
        if index in self._open:
            self._close(index)

    def _close(self, index: int) -> None:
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
        """A twin asks; `sender_rules` has checked that a witness has sent it."""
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
        results = {False: record.sent, True: record.returned}
        ways = [backward for backward, result in results.items() if result.tensors and (order.stage or not backward)]
        answers = tuple(self._signed_answer(order.index, record, 0, backward=backward) for backward in ways)
        self._context.send(order.twin, PassSigned(order.step_id, order, answers))

    def hand_over(self, order: CheckOrder) -> bool:
        """Send a twin what has crossed the boundary to the member that is checked; return False if it is not here."""
        context = self._context
        key = (order.index, order.route.plan)
        if (record := self._done.pop(key, None)) is not None:
            self._done[key] = record  # another twin may need it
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
            self._context.send(order.twin, Recorded(order.step_id, order, -1, False), tokens)

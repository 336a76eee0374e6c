"""Computing again, uncounted, what another replica of this stage has signed."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from itertools import count

from actors.steps.checks.messages import (
    CheckOrder,
    CheckRequest,
    CheckResult,
    PassSigned,
    Recorded,
    RecordMissing,
    RecordRequest,
)
from actors.steps.checks.records import copied
from actors.steps.consensus.digests import digest
from actors.steps.consensus.evidence import SignedAnswer, TwinFinding
from actors.steps.shared.arrays import tensors_digest
from actors.steps.shared.effects import ReadTokens, Recompute, ReleaseTensors
from actors.steps.shared.endpoints import has_handle
from actors.steps.shared.events import Recomputed
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.part import Part, on_event, on_message, on_timer
from actors.steps.shared.shard_jobs import Payload, Purpose, Tensors, TokensOf
from actors.steps.shared.step_state import StepContext
from actors.steps.shared.verdict import FP8_SPREAD, differs, distance, is_signed, signed

# Checks of one witness at a time, and bytes of the tensors of all. Further ones are declined.
MAX_OPEN = 16
MAX_BYTES = 256 << 20

MAX_ENDED = 1024
"""Checks whose late messages are known as such."""

# The four messages of a pass: their boundary less the stage, and whether they are gradients.
GIVEN = (-1, False)
RETURNED = (-1, True)
SENT = (0, False)
GRADIENT = (0, True)


@dataclass
class _Task:
    order: CheckOrder
    payloads: dict[tuple[int, bool], Payload] = field(default_factory=dict)
    answers: dict[bool, SignedAnswer] = field(default_factory=dict)
    """Whether it is a gradient -> the answer."""
    is_overdue: bool = False
    awaits_signatures: bool = False
    request: Recompute | None = None
    """The one that the shards have."""
    inner_steps: int = 0
    """The inner steps of the weights for the first request."""
    may_swap: bool = False
    """Whether the pass is computed again with the common weights if the first result is suspicious."""
    findings: list[tuple[SignedAnswer, TwinFinding]] = field(default_factory=list)
    """The findings after the first request; not signed."""

    def tensors(self, kind: tuple[int, bool]) -> Tensors:
        payload = self.payloads.get(kind, ())
        return payload if isinstance(payload, tuple) else ()

    def digest(self, kind: tuple[int, bool]) -> bytes:
        return tensors_digest(tensors) if (tensors := self.tensors(kind)) else b""


class Twin(Part):
    """Gets the inputs and answers of a pass from both neighbours, computes it, and tells the witness what it finds.

    Args:
        context: shared state.
        inner_steps: returns how many this replica has taken in the round.
    """

    def __init__(self, context: StepContext, inner_steps: Callable[[], int]) -> None:
        super().__init__(context)
        self._inner_steps = inner_steps
        self._tasks: dict[bytes, _Task] = {}
        """Signature of an order -> its task."""
        self._ended: dict[bytes, None] = {}
        self._numbers = count(1)

    def decided(self, change: DecisionChange) -> None:
        """The weights of the open checks are gone."""
        if change.ends_work or change.stage_changed:
            for task in list(self._tasks.values()):
                self._end(task)

    def shards_lost(self) -> None:
        """Other twins have to do it."""
        for task in list(self._tasks.values()):
            self._answer(task)

    def peer_lost(self, peer: str) -> None:
        """Give up checks whose tensors cannot come any more."""
        for task in list(self._tasks.values()):
            is_awaited = peer in task.order.neighbours or (task.awaits_signatures and peer == task.order.checked)
            if task.request is None and is_awaited:
                self._answer(task)

    def tensor_lost(self, message: object) -> None:
        """Nothing can be compared."""
        if isinstance(message, Recorded):
            self.missing("", RecordMissing(message.step_id, message.order))

    # Collecting

    @on_message(CheckRequest)
    def requested(self, peer: str, message: CheckRequest) -> None:
        """Begin a check."""
        self._task(message.order)

    def _task(self, order: CheckOrder) -> _Task | None:
        """Return the open check of an order, which begins with its first message; None if it has ended."""
        context = self._context
        key = order.signature
        if key in self._tasks or key in self._ended:
            return self._tasks.get(key)
        tasks = list(self._tasks.values())
        kept = sum(array.nbytes for one in tasks for kind in one.payloads for array in one.tensors(kind))
        is_busy = kept > MAX_BYTES or sum(one.order.witness == order.witness for one in tasks) >= MAX_OPEN
        is_busy |= not context.custody.takes_checks(context.me.peer_id, is_disputed=True)
        task = self._tasks[key] = _Task(order)
        others = [peer for peer in order.neighbours if peer != order.witness]
        if order.stage == 0:  # its origin may be the witness, or the member itself
            others = [] if order.route.origin in (order.checked, context.me.peer_id) else [order.route.origin]
        reads = order.stage == 0 and not others
        if order.is_unsigned:
            task.awaits_signatures = True
            others.append(order.checked)
        can_read = context.held.data_ok and context.has_rows
        able = context.ready and context.me.stage == order.stage and (can_read or not reads)
        if is_busy or not able or not context.peers.reachable.issuperset(others):
            self._answer(task)
            return None
        context.timeouts.after(context.now, ("twin", key), context.setup.min_timeout_s, "")
        for peer in others:
            context.send(peer, RecordRequest(order.step_id, order))
        if reads and context.reads_tokens:
            context.out.append(ReadTokens(self._tokens(task)))
        elif reads:
            task.payloads[GIVEN] = self._tokens(task)
        return task

    def _tokens(self, task: _Task) -> TokensOf:
        return TokensOf(*self._context.place(task.order.index), Purpose.TRAIN)

    def tokens_read(self, tokens: TokensOf) -> None:
        """Continue the checks that wait for these token ids."""
        for task in list(self._tasks.values()):
            order = task.order
            if order.stage == 0 and order.route.origin in (order.checked, order.twin) and self._tokens(task) == tokens:
                task.payloads[GIVEN] = tokens
                self._compute_if_complete(task)

    @on_message(Recorded)
    def recorded(self, peer: str, message: Recorded, tensors: Tensors) -> None:
        """Take one of the four messages."""
        task = self._task(message.order)
        kind = (message.boundary - message.order.stage, message.is_gradient)
        if task is None or task.request is not None or kind in task.payloads:
            self._context.ignore("a late record")
            return
        task.payloads[kind] = copied(tensors)
        if message.answer is not None and kind in (SENT, RETURNED):
            task.answers[message.is_gradient] = message.answer
        self._compute_if_complete(task)

    @on_message(PassSigned)
    def pass_signed(self, peer: str, message: PassSigned) -> None:
        """Take the answers that did not travel with the tensors."""
        task = self._tasks.get(message.order.signature)
        if task is not None and task.awaits_signatures:
            task.awaits_signatures = False
            task.answers = {answer.is_gradient: answer for answer in message.answers}
            self._compute_if_complete(task)

    @on_message(RecordMissing)
    def missing(self, peer: str, message: RecordMissing) -> None:
        """Nothing can be compared."""
        if (task := self._tasks.get(message.order.signature)) is not None and task.request is None:
            self._answer(task)

    @on_timer("twin")
    def overdue(self, timer: str, key: bytes, text: str) -> None:
        """Check the activation alone: a member must not escape by keeping its gradient back. Later, give up."""
        context = self._context
        task = self._tasks[key]
        if task.is_overdue:
            self._answer(task)
            return
        task.is_overdue = True
        seconds = context.timeouts.timeout("hop", 2) + context.custody.extra_compute_s(context.me.peer_id)
        context.timeouts.after(context.now, ("twin", key), seconds, "")
        self._compute_if_complete(task)

    # Computing

    def _compute_if_complete(self, task: _Task) -> None:
        context = self._context
        order = task.order
        here = task.payloads.keys()
        is_last = order.stage == context.last_stage
        forward = not is_last and {GIVEN, SENT} <= here
        backward = order.stage > 0 and ({GIVEN, RETURNED} if is_last else {GIVEN, SENT, GRADIENT, RETURNED}) <= here
        if task.request is not None or not (backward or (forward and (order.stage == 0 or task.is_overdue))):
            return
        if task.awaits_signatures:
            return
        task.answers = {way: one for way, one in task.answers.items() if (backward if way else forward)}
        if len(task.answers) < forward + backward or not all(self._fits(task, *one) for one in task.answers.items()):
            self._answer(task, other_inputs=True)
            return
        if not context.custody.queues_checks() and any(other.request for other in self._tasks.values()):
            self._answer(task)
            return
        common = not any(one.inner_steps for one in task.answers.values())
        if common and order.is_routine and self._inner_steps():
            common = False  # a swap would halt the card for seconds, so it first looks with its own weights
            task.may_swap = True
        task.inner_steps = 0 if common else self._inner_steps()
        gradients = (task.tensors(GRADIENT), task.tensors(RETURNED)) if backward else ((), ())
        place = context.place(order.index)
        given = task.payloads[GIVEN]
        request = Recompute(0, *place, given, task.tensors(SENT), *gradients, order.seed, common)
        self._request(
            task, replace(request, given_digest=task.answers[False].inputs[0]) if order.stage == 0 else request
        )

    def _fits(self, task: _Task, is_gradient: bool, answer: SignedAnswer) -> bool:
        """Whether the member has signed that it has made just this answer of just these inputs."""
        order = task.order
        given = task.digest(GIVEN)
        if order.stage == 0 and order.route.origin == order.twin:  # only the shards see these token ids
            given = answer.inputs[0] if answer.inputs else b""
        inputs = (given, task.digest(GRADIENT)) if is_gradient else (given,)
        output = task.digest(RETURNED if is_gradient else SENT)
        wanted = SignedAnswer(
            order.checked, order.step_id, order.index, order.stage, answer.inner_steps, inputs, output
        )
        return replace(answer, signature=b"") == wanted and is_signed(self._context.proofs, order.checked, answer)

    def _request(self, task: _Task, request: Recompute) -> None:
        task.request = replace(request, number=next(self._numbers))
        self._context.out.append(task.request)

    @on_event(Recomputed)
    def recomputed(self, event: Recomputed) -> None:
        """Answer. If the results differ, first find out how much the twin's own depends on rounding."""
        task = next((one for one in self._tasks.values() if one.request and one.request.number == event.number), None)
        if task is None or task.request is None:
            return
        own = [row.astype("<f4").tobytes() for row in event.own]
        least = FP8_SPREAD if self._context.setup.consensus.allows_fp8 else 0.0
        if task.request.perturbed:
            spreads = [distance(finding.own, own[answer.is_gradient]) for answer, finding in task.findings]
            self._answer(task, [max(spread, least) for spread in spreads])
            return
        me = self._context.me.peer_id
        seed = task.order.seed
        for way, answer in sorted(task.answers.items()):
            claimed = event.claimed[int(way)].astype("<f4").tobytes()
            task.findings.append(
                (answer, TwinFinding(me, digest(answer), seed, claimed, own[way], least, task.inner_steps))
            )
        is_suspicious = any(differs(*one) for one in task.findings)
        if is_suspicious and task.may_swap:
            task.may_swap = False
            task.inner_steps = 0
            task.findings.clear()
            self._request(task, replace(task.request, common=True))
        elif is_suspicious:
            self._request(task, replace(task.request, perturbed=True))
        else:
            self._answer(task, [least] * len(task.findings))

    def _answer(self, task: _Task, spreads: list[float] | None = None, *, other_inputs: bool = False) -> None:
        """End a check. A result without a finite spread, as in a run that diverges, says nothing."""
        context = self._context
        order = task.order
        findings = tuple(
            (answer, signed(context.proofs, replace(finding, spread=spread)))
            for (answer, finding), spread in zip(task.findings, spreads or (), strict=False)
            if spread < math.inf
        )
        context.send(order.witness, CheckResult(order.step_id, order.seed, findings, other_inputs))
        self._end(task)

    def _end(self, task: _Task) -> None:
        key = task.order.signature
        del self._tasks[key]
        if handles := tuple(task.tensors(kind)[0] for kind in task.payloads if has_handle(task.payloads[kind])):
            self._context.out.append(ReleaseTensors(handles))
        self._context.timeouts.cancel(("twin", key))
        self._ended[key] = None
        if len(self._ended) > MAX_ENDED:
            del self._ended[next(iter(self._ended))]

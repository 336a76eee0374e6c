"""Recomputes another replica's pass, to detect a member that returns wrong results.

A *witness*, the checked member's neighbour on a route, orders the spot check. This replica of the same stage, the
*twin*, collects the microbatch's inputs and outputs from the neighbouring stages, with the member's *answers*: its
signatures on their hashes. The shards recompute the pass, which adds nothing to the gradient. For each answer, the twin
sends the witness a signed *finding* with random projections of both results.

With local steps, replicas take *inner steps* away from the *common weights* of the last commit. Only a comparison with
the common weights can convict, so a twin that has stepped may have to swap them back in for the check.
"""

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

# Limits on the open checks of one witness, and on the tensor bytes of all open checks. Further checks are declined.
MAX_OPEN = 16
MAX_BYTES = 256 << 20

MAX_ENDED = 1024
"""How many ended checks are remembered, so that a late message does not open them again."""

# The four messages of a pass, as (boundary minus stage, is_gradient): -1 is the boundary before the stage, 0 after it.
GIVEN = (-1, False)  # the stage's input
RETURNED = (-1, True)  # the member's gradient of that input
SENT = (0, False)  # the member's activation
GRADIENT = (0, True)  # the next stage's gradient of that activation

FORWARD = False
"""The key of the activation's answer in `_Task.answers`."""


@dataclass
class _Task:
    """The state of one open check."""

    order: CheckOrder
    payloads: dict[tuple[int, bool], Payload] = field(default_factory=dict)
    """`GIVEN`, `SENT`, `GRADIENT` or `RETURNED` -> the content of that message, once it has arrived."""
    answers: dict[bool, SignedAnswer] = field(default_factory=dict)
    """`is_gradient` -> the member's answer: that for `SENT` if False, and for `RETURNED` if True."""
    is_overdue: bool = False
    awaits_signatures: bool = False
    """Whether the member has yet to send its answers. Inside one cluster, it signs only on demand."""
    request: Recompute | None = None
    """The recomputation that the shards are working on; None while the messages are collected."""
    inner_steps: int = 0
    """The inner steps of the weights with which `findings` are computed; 0 for the common weights."""
    may_swap: bool = False
    """Whether the pass is computed again with the common weights if the first result is suspicious."""
    findings: list[tuple[SignedAnswer, TwinFinding]] = field(default_factory=list)
    """The findings of the recomputation without noise. They are signed when the check ends."""

    def tensors(self, kind: tuple[int, bool]) -> Tensors:
        payload = self.payloads.get(kind, ())
        return payload if isinstance(payload, tuple) else ()

    def digest(self, kind: tuple[int, bool]) -> bytes:
        return tensors_digest(tensors) if (tensors := self.tensors(kind)) else b""


class Twin(Part):
    """Gets the inputs and answers of a pass from both neighbours, computes it, and tells the witness what it finds.

    A check has three phases, and `_answer` can end it in any of them:

    1. `_task` opens it at its first message, which may be a tensor that has overtaken the `CheckRequest`, and asks for
       the rest. Inside one cluster, the checked member is also asked for its signatures.
    2. `recorded` collects the tensors, until `_compute_if_complete` gives them to the shards.
    3. `recomputed` compares the results. After a difference, it has the pass computed up to two more times.

    Args:
        context: shared state.
        inner_steps: returns how many inner steps this replica has taken in the round.
    """

    def __init__(self, context: StepContext, inner_steps: Callable[[], int]) -> None:
        super().__init__(context)
        self._inner_steps = inner_steps
        self._tasks: dict[bytes, _Task] = {}
        """Signature of an order -> its task."""
        self._ended: dict[bytes, None] = {}
        """The signatures of the orders that have ended, oldest first."""
        self._numbers = count(1)

    def decided(self, change: DecisionChange) -> None:
        """Drop all open checks if the step's work ends or the stage changes, because their weights are gone."""
        if change.ends_work or change.stage_changed:
            for task in list(self._tasks.values()):
                self._end(task)

    def shards_lost(self) -> None:
        """Decline all open checks, so that other twins take them over."""
        for task in list(self._tasks.values()):
            self._answer(task)

    def peer_lost(self, peer: str) -> None:
        """Give up checks whose tensors cannot come any more."""
        for task in list(self._tasks.values()):
            is_awaited = peer in task.order.neighbours or (task.awaits_signatures and peer == task.order.checked)
            if task.request is None and is_awaited:
                self._answer(task)

    def tensor_lost(self, message: object) -> None:
        """Decline a check whose tensor a direct link has failed to deliver."""
        if isinstance(message, Recorded):
            self.missing("", RecordMissing(message.step_id, message.order))

    # Collecting

    @on_message(CheckRequest)
    def requested(self, peer: str, message: CheckRequest) -> None:
        """Begin a check."""
        self._task(message.order)

    def _task(self, order: CheckOrder) -> _Task | None:
        """Return an order's check, and open it if this is its first message. Return None if it is declined or over."""
        context = self._context
        key = order.signature
        if key in self._tasks or key in self._ended:
            return self._tasks.get(key)
        tasks = list(self._tasks.values())
        kept_bytes = sum(array.nbytes for other in tasks for kind in other.payloads for array in other.tensors(kind))
        checks_of_witness = sum(other.order.witness == order.witness for other in tasks)
        is_busy = kept_bytes > MAX_BYTES or checks_of_witness >= MAX_OPEN
        is_busy |= not context.custody.takes_checks(context.me.peer_id, is_disputed=True)
        task = self._tasks[key] = _Task(order)

        # The witness sends its side of the pass unasked. The rest has to be requested.
        to_ask = [peer for peer in order.neighbours if peer != order.witness]
        if order.stage == 0:
            # The input is token ids. Their origin sends them, unless it is the checked member or this replica.
            to_ask = [] if order.route.origin in (order.checked, context.me.peer_id) else [order.route.origin]
        needs_corpus = order.stage == 0 and not to_ask
        if order.is_unsigned:
            task.awaits_signatures = True
            to_ask.append(order.checked)

        can_read = context.held.data_ok and context.has_rows
        can_compute = context.ready and context.me.stage == order.stage and (can_read or not needs_corpus)
        if is_busy or not can_compute or not context.peers.reachable.issuperset(to_ask):
            self._answer(task)
            return None
        context.timeouts.after(context.now, ("twin", key), context.setup.min_timeout_s, "")
        for peer in to_ask:
            context.send(peer, RecordRequest(order.step_id, order))
        if needs_corpus and context.reads_tokens:  # they are read beside the event loop, and `tokens_read` follows
            context.out.append(ReadTokens(self._tokens(task)))
        elif needs_corpus:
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
        """Keep a neighbour's copy of one of the pass's four messages, and compute if the check is complete."""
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
        """Decline a check because a participant no longer has its record of the pass."""
        if (task := self._tasks.get(message.order.signature)) is not None and task.request is None:
            self._answer(task)

    @on_timer("twin")
    def overdue(self, timer: str, key: bytes, text: str) -> None:
        """At the first timeout, stop waiting for the gradients. At the second, decline the check.

        The activation is then checked alone, so that a member cannot escape by keeping its gradient back.
        """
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
        """Have the shards recompute the pass, if enough of its messages have arrived and fit the member's answers."""
        context = self._context
        order = task.order
        arrived = task.payloads.keys()
        # The last stage sends no activation and gets no gradient. Stage 0 returns no gradient.
        is_last = order.stage == context.last_stage
        checks_forward = not is_last and {GIVEN, SENT} <= arrived
        needed_for_backward = {GIVEN, RETURNED} if is_last else {GIVEN, SENT, GRADIENT, RETURNED}
        checks_backward = order.stage > 0 and needed_for_backward <= arrived
        forward_suffices = order.stage == 0 or task.is_overdue
        is_complete = checks_backward or (checks_forward and forward_suffices)
        if task.request is not None or not is_complete or task.awaits_signatures:
            return

        # Each direction that is checked needs an answer that fits the tensors.
        task.answers = {
            is_gradient: answer
            for is_gradient, answer in task.answers.items()
            if (checks_backward if is_gradient else checks_forward)
        }
        lacks_answer = len(task.answers) < sum((checks_forward, checks_backward))
        fitting = (self._fits(task, is_gradient, answer) for is_gradient, answer in task.answers.items())
        if lacks_answer or not all(fitting):
            self._answer(task, other_inputs=True)
            return
        if not context.custody.queues_checks() and any(other.request for other in self._tasks.values()):
            self._answer(task)  # this replica computes only one check at a time
            return

        uses_common_weights = not any(answer.inner_steps for answer in task.answers.values())
        if uses_common_weights and order.is_routine and self._inner_steps():
            # A swap would halt the GPU for seconds, so a routine check first tries this replica's present weights.
            uses_common_weights = False
            task.may_swap = True
        task.inner_steps = 0 if uses_common_weights else self._inner_steps()
        step, index = context.place(order.index)
        request = Recompute(
            number=0,  # `_request` numbers it
            step=step,
            index=index,
            given=task.payloads[GIVEN],
            sent=task.tensors(SENT),
            gradient=task.tensors(GRADIENT) if checks_backward else (),
            returned=task.tensors(RETURNED) if checks_backward else (),
            seed=order.seed,
            common=uses_common_weights,
        )
        if order.stage == 0:  # the shards compare the token ids with the hash that the member has signed
            signed_tokens_digest = task.answers[FORWARD].inputs[0]
            request = replace(request, given_digest=signed_tokens_digest)
        self._request(task, request)

    def _fits(self, task: _Task, is_gradient: bool, answer: SignedAnswer) -> bool:
        """Whether the member's answer is validly signed, and names exactly the inputs and output that have arrived."""
        order = task.order
        input_digest = task.digest(GIVEN)
        if order.stage == 0 and order.route.origin == order.twin:  # only the shards see these token ids, and check them
            input_digest = answer.inputs[0] if answer.inputs else b""
        inputs = (input_digest, task.digest(GRADIENT)) if is_gradient else (input_digest,)
        output = task.digest(RETURNED if is_gradient else SENT)
        expected = SignedAnswer(
            order.checked, order.step_id, order.index, order.stage, answer.inner_steps, inputs, output
        )
        return replace(answer, signature=b"") == expected and is_signed(self._context.proofs, order.checked, answer)

    def _request(self, task: _Task, request: Recompute) -> None:
        task.request = replace(request, number=next(self._numbers))
        self._context.out.append(task.request)

    @on_event(Recomputed)
    def recomputed(self, event: Recomputed) -> None:
        """Report the findings to the witness, or recompute the pass if they differ from the member's results.

        After a difference, a routine check is first repeated with the common weights. If the difference remains, the
        pass is repeated with noise. How far that moves the result is the *spread*, which widens the tolerance.
        """
        computing = (task for task in self._tasks.values() if task.request and task.request.number == event.number)
        task = next(computing, None)
        if task is None or task.request is None:
            return
        own = [row.astype("<f4").tobytes() for row in event.own]  # the projections of activation and gradient
        min_spread = FP8_SPREAD if self._context.setup.consensus.allows_fp8 else 0.0
        if task.request.perturbed:
            spreads = [distance(finding.own, own[answer.is_gradient]) for answer, finding in task.findings]
            self._answer(task, [max(spread, min_spread) for spread in spreads])
            return
        me = self._context.me.peer_id
        seed = task.order.seed
        for is_gradient, answer in sorted(task.answers.items()):
            claimed = event.claimed[int(is_gradient)].astype("<f4").tobytes()
            finding = TwinFinding(me, digest(answer), seed, claimed, own[is_gradient], min_spread, task.inner_steps)
            task.findings.append((answer, finding))
        is_suspicious = any(differs(answer, finding) for answer, finding in task.findings)
        if is_suspicious and task.may_swap:
            task.may_swap = False
            task.inner_steps = 0
            task.findings.clear()
            self._request(task, replace(task.request, common=True))
        elif is_suspicious:
            self._request(task, replace(task.request, perturbed=True))
        else:
            self._answer(task, [min_spread] * len(task.findings))

    def _answer(self, task: _Task, spreads: list[float] | None = None, *, other_inputs: bool = False) -> None:
        """Send the witness the signed findings, and end the check. Without `spreads`, none are sent.

        That declines the check, unless `other_inputs` reports that the member's answers do not fit the tensors.
        A finding whose spread is not finite, as in a run that diverges, says nothing and is left out.
        """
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
        """Forget a check, and release the tensors that have come over direct links."""
        key = task.order.signature
        del self._tasks[key]
        if handles := tuple(task.tensors(kind)[0] for kind in task.payloads if has_handle(task.payloads[kind])):
            self._context.out.append(ReleaseTensors(handles))
        self._context.timeouts.cancel(("twin", key))
        self._ended[key] = None
        if len(self._ended) > MAX_ENDED:
            del self._ended[next(iter(self._ended))]

"""A founder adds a few chunks of each member again.

Senders sign their slices, and a chunk's owner keeps them. Once a sum has arrived, the checker may ask for its terms. So
an owner cannot know beforehand which sums are checked, and a sender cannot make an honest owner look wrong.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

import numpy as np

from actors.steps.averaging.formats import AverageFormat
from actors.steps.consensus.planned_route import PlanNumber
from actors.steps.open_run.flowing.clipping import ClippedAllReduce, CountedParts, clipped_sum, with_bounded_sums
from actors.steps.open_run.wire.messages import SumFault, SumsRefused, SumTerm, TermsRequest
from actors.steps.shared.arrays import Chunk, Float32, digest, vector_norm
from actors.steps.shared.part import Part, on_message, on_timer
from actors.steps.shared.shard_jobs import Tensors
from actors.steps.shared.step_state import StepContext

EARLY = 4
"""Of each owner, one of this many first chunks is checked, and one of the others. A machine that is always wrong then
wastes little of the average, and one that is sometimes wrong has no safe chunk."""
TOLERANCE = 0.05
"""The relative error of a sum that is still right. Another processor may round a few values the other way."""
MAX_ANSWERS = 3
"""An owner sends the terms of one chunk this often at most."""


@dataclass
class CheckedAttempt:
    """One attempt at an average whose sums are checked."""

    number: PlanNumber
    checker: str
    reduce: ClippedAllReduce
    parts: CountedParts
    format: AverageFormat
    signatures: dict[tuple[int, str], bytes] = field(default_factory=dict)
    """At an owner: (chunk, sender) -> the signature of that slice."""
    kept: dict[int, dict[str, Chunk]] = field(default_factory=dict)
    """At an owner: chunk -> its terms."""
    answers: Counter[int] = field(default_factory=Counter)
    drawn: dict[int, dict[str, Float32]] = field(default_factory=dict)
    """At the checker: chunk that is not confirmed yet -> the terms that have come."""
    asked: set[int] = field(default_factory=set)
    due: float = math.inf
    refusal: SumsRefused | None = None

    def keep(self, chunk: int, parts: Mapping[str, Chunk]) -> None:
        """Keep copies: the sum replaces the own values, and a link is not read while its messages are kept."""
        self.kept[chunk] = {peer: values.copy() for peer, values in parts.items()}


class SumChecks(Part):
    """Signs, keeps and checks the terms of the newest attempt. Without a checked attempt, it lets everything pass."""

    def __init__(self, context: StepContext) -> None:
        super().__init__(context)
        self._attempt: CheckedAttempt | None = None
        self._confirmed: Callable[[], None] | None = None

    def begin(self, attempt: CheckedAttempt | None) -> None:
        """Forget the attempt before."""
        context = self._context
        context.timeouts.cancel(("terms",))
        self._attempt = attempt
        self._confirmed = None
        if attempt is None:
            return
        if attempt.checker == context.me.peer_id:
            attempt.drawn = {chunk: {} for chunk in self._draw(attempt)}
        elif attempt.parts.counts[context.me.peer_id]:
            attempt.reduce.adding = attempt.keep

    # Senders and owners

    def _statement(self, attempt: CheckedAttempt, chunk: int, hashed: bytes) -> bytes:
        return f"{self._context.step_id} {attempt.number} {chunk} ".encode() + hashed

    def _checked(self, chunk: int) -> CheckedAttempt | None:
        """Return the attempt if this chunk may be checked. Those of holders are not, since they have no card."""
        attempt = self._attempt
        if attempt is None:
            return None
        owner = attempt.reduce.owner(chunk)
        return attempt if attempt.parts.counts[owner] and owner != attempt.checker else None

    def is_term(self, chunk: int, values: Chunk) -> bool:
        """Whether these values can be a term of a sum that may be checked."""
        attempt = self._checked(chunk)
        return attempt is not None and 0 <= chunk < attempt.reduce.chunks and attempt.format.fits(chunk, values)

    def signature(self, chunk: int, values: Chunk, hashed: bytes = b"") -> bytes:
        """Return this replica's signature of its own values, which may be `hashed` already; empty if none is needed."""
        if (attempt := self._checked(chunk)) is None:
            return b""
        return self._context.proofs.sign_statement("term", self._statement(attempt, chunk, hashed or digest(values)))

    def admits(self, peer: str, chunk: int, values: Chunk, signature: bytes, hashed: bytes = b"") -> bool:
        """Whether this replica could show a slice to the checker. Only a sender's first one counts."""
        if (attempt := self._checked(chunk)) is None:
            return True
        if not self.is_term(chunk, values) or attempt.reduce.owner(chunk) != self._context.me.peer_id:
            return False
        statement = self._statement(attempt, chunk, hashed or digest(values))
        if not self._context.proofs.has_stated(peer, "term", statement, signature):
            return False
        attempt.signatures.setdefault((chunk, peer), signature)
        return True

    @on_message(TermsRequest)
    def show(self, peer: str, message: TermsRequest) -> None:
        """Send the checker what this replica has added."""
        attempt = self._attempt
        chunk = message.chunk
        if attempt is None or (peer, message.attempt) != (attempt.checker, attempt.number) or chunk not in attempt.kept:
            self._context.ignore("a request for terms that are not kept")
            return
        attempt.answers[chunk] += 1
        if attempt.answers[chunk] > MAX_ANSWERS:
            self._context.ignore("too many requests for the same terms")
            return
        for sender, values in attempt.kept[chunk].items():
            signature = attempt.signatures.get((chunk, sender), b"")
            self._context.send(peer, SumTerm(message.step_id, attempt.number, chunk, sender, signature), (values,))

    # The checker

    def _draw(self, attempt: CheckedAttempt) -> list[int]:
        owned = defaultdict(list)
        for chunk in filter(self._checked, range(attempt.reduce.resumed_at, attempt.reduce.chunks)):
            owned[attempt.reduce.owner(chunk)].append(chunk)
        secret = self._context.proofs.sign_statement("checked sums", attempt.number)
        generator = np.random.default_rng(int.from_bytes(secret))
        drawn = []
        for chunks in owned.values():
            # The codecs' sums come last, and are zero in most rounds.
            weights = sum(attempt.format.span(chunk).start < attempt.parts.parameters for chunk in chunks)
            early = min(EARLY, weights)
            drawn += [int(generator.choice(some)) for some in (chunks[:early], chunks[early:]) if some]
        return drawn

    def sum_arrived(self, chunk: int) -> None:
        """Its owner has committed itself, so it may learn that the chunk is checked."""
        attempt = self._attempt
        if attempt and chunk in attempt.drawn and chunk not in attempt.asked and attempt.reduce.result(chunk):
            attempt.asked.add(chunk)
            self._ask(attempt, chunk)

    def _ask(self, attempt: CheckedAttempt, chunk: int) -> None:
        self._context.send(attempt.reduce.owner(chunk), TermsRequest(self._context.step_id, attempt.number, chunk))

    @on_message(SumTerm)
    def term(self, peer: str, message: SumTerm, tensors: Tensors) -> None:
        """Compare the sum when all its terms are here."""
        attempt = self._attempt
        chunk = message.chunk
        is_asked = attempt and attempt.number == message.attempt and chunk in attempt.asked and chunk in attempt.drawn
        if attempt is None or not is_asked or attempt.refusal or peer != attempt.reduce.owner(chunk):
            self._context.ignore("a term that was not asked for")
            return
        values = self._values(attempt, peer, message, tensors[0])
        if values is None:
            self._refuse(attempt, peer, SumFault.WRONG)
            return
        terms = attempt.drawn[chunk]
        terms[message.peer] = values.copy()
        if len(terms) < sum(map(bool, attempt.parts.counts.values())):
            return
        if not self._is_right(attempt, peer, chunk):
            self._refuse(attempt, peer, SumFault.WRONG)
            return
        del attempt.drawn[chunk]
        if not attempt.reduce.average[attempt.format.span(chunk)].any():
            self._draw_again(attempt, peer)
        if not attempt.drawn and self._confirmed is not None:
            self._context.timeouts.cancel(("terms",))
            self._confirmed()

    def _draw_again(self, attempt: CheckedAttempt, owner: str) -> None:
        """Even a wrong owner gets a sum of zeros right, so another of its first chunks is checked."""
        chunks = range(attempt.reduce.resumed_at, attempt.reduce.chunks)
        weights = (chunk for chunk in chunks if attempt.format.span(chunk).start < attempt.parts.parameters)
        early = [chunk for chunk in weights if attempt.reduce.owner(chunk) == owner][:EARLY]
        checked = [chunk for chunk in early if chunk in attempt.asked or chunk in attempt.drawn]
        is_open = any(chunk in attempt.drawn for chunk in checked)
        has_shown = any(attempt.reduce.average[attempt.format.span(chunk)].any() for chunk in checked)
        if len(checked) < len(early) and not (is_open or has_shown):
            chunk = next(chunk for chunk in early if chunk not in checked)
            attempt.drawn[chunk] = {}
            self.sum_arrived(chunk)

    def _values(self, attempt: CheckedAttempt, owner: str, message: SumTerm, array: Chunk) -> Float32 | None:
        """Return the values of a term; None if it is forged."""
        chunk = message.chunk
        span = attempt.format.span(chunk)
        if message.peer == owner:
            return array if array.dtype == np.float32 and array.shape == (span.stop - span.start,) else None
        if not (attempt.parts.counts.get(message.peer) and attempt.format.fits(chunk, array)):
            return None
        statement = self._statement(attempt, chunk, digest(array))
        is_signed = self._context.proofs.has_stated(message.peer, "term", statement, message.signature)
        return attempt.format.values(chunk, array) if is_signed else None

    def _is_right(self, attempt: CheckedAttempt, owner: str, chunk: int) -> bool:
        """Add and round as the owner should have."""
        parts = attempt.parts
        span = attempt.format.span(chunk)
        parameters = max(0, parts.parameters - span.start)
        senders = [owner, *(peer for peer, count in parts.counts.items() if count and peer != owner)]
        counts = [parts.counts[peer] for peer in senders]
        values = [attempt.drawn[chunk][peer] for peer in senders]
        with np.errstate(all="ignore"):
            if parts.bounds_sums:
                values = with_bounded_sums(values, counts, parameters)
            total = clipped_sum(values, counts, parameters)
            total[:parameters] *= np.float32(parts.scale)
            key = attempt.reduce.key_of(owner)
            right = attempt.format.values(chunk, attempt.format.encode(chunk, total, key)).astype(np.float64)
            error = attempt.reduce.average[span] - right
        halves = (slice(parameters), slice(parameters, None))  # the codecs' sums have a scale of their own
        return all(vector_norm(error[half]) <= TOLERANCE * vector_norm(right[half]) for half in halves)

    def _refuse(self, attempt: CheckedAttempt, owner: str, fault: SumFault) -> None:
        attempt.refusal = SumsRefused(self._context.step_id, attempt.number, owner, fault)
        self.overdue()

    def when_confirmed(self, patience_s: float, confirmed: Callable[[], None]) -> None:
        """The average is complete. Call `confirmed` if the open checks pass within this time."""
        context = self._context
        attempt = self._attempt
        if attempt is None or not attempt.drawn:
            confirmed()
            return
        self._confirmed = confirmed
        if attempt.due == math.inf and not attempt.refusal:
            attempt.due = context.now + patience_s
            context.timeouts.after(context.now, ("terms",), patience_s / 2, "")

    @on_timer("terms")
    def overdue(self, timer: str = "", text: str = "") -> None:
        """Ask once more, and then refuse. A refusal is repeated until the leader acts."""
        context = self._context
        attempt = self._attempt
        if attempt is None:
            return
        if attempt.refusal is not None:
            context.send_voters(attempt.refusal)
            context.timeouts.after(context.now, ("terms",), context.setup.grace_s, "")
        elif context.now >= attempt.due:
            self._refuse(attempt, attempt.reduce.owner(min(attempt.drawn)), SumFault.UNPROVEN)
        else:
            for chunk in attempt.drawn:
                self._ask(attempt, chunk)
            context.timeouts.after(context.now, ("terms",), attempt.due - context.now + context.setup.heartbeat_s, "")

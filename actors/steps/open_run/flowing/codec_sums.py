"""Both sides of a boundary learn from the sending side's sums, so a codec needs no round in which nobody leaves.

If the leader finds that they differ, each replica of the receiving stage fetches them from a founder of the sending
one, and puts them into its average. That happens before the commit, so newcomers and checkpoints know nothing of it.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise

import numpy as np

from actors.steps.averaging.formats import format_of_step
from actors.steps.consensus.flow_orders import SumsSource
from actors.steps.open_run.wire.messages import CodecSums, CodecSumsRequest
from actors.steps.recovery.chunking import Chunking
from actors.steps.rounds.part_rules import CompletedAverage, Replica
from actors.steps.shared.arrays import Float32, KeptGradient, average_digest, digest, largest_chunk
from actors.steps.shared.part import Part, on_message, on_timer
from actors.steps.shared.shard_jobs import Tensors
from actors.steps.shared.step_state import StepContext
from sharding.codecs.formats import may_learn_sums
from sharding.codecs.gradient_layout import GradientLayout

WINDOW = 8
"""The pieces that one replica has asked for at a time."""
MAX_ANSWERS = 8
"""A replica gets the same piece this often in a round at most."""


def hands_on_sums(context: StepContext) -> bool:
    """Whether the run has a codec that learns, and members that can take over its sums."""
    setup = context.setup
    learns = any(may_learn_sums(setup.codec.at(boundary)) for boundary in range(setup.stages - 1))
    return learns and bool(setup.gradient_layouts)


@dataclass
class _Fetch:
    source: SumsSource
    own: CompletedAverage
    sums: Float32
    """They stay beside the own average, since a later leader may still have that one decided."""
    report: Callable[[CompletedAverage], None]
    begun: int = 0
    awaited: set[int] = field(default_factory=set)
    result: CompletedAverage | None = None


class CodecSumsTransfer(Part):
    """Gives the next stage this one's sums, and fetches those of the stage before."""

    def __init__(self, context: StepContext, replica: Replica) -> None:
        super().__init__(context)
        self._replica = replica
        self._fetch: _Fetch | None = None
        self._answers: Counter[tuple[str, int]] = Counter()

    def stop(self) -> None:
        """Fetch nothing more."""
        self._fetch = None
        self._context.timeouts.cancel(("codec_sums",))

    def _pieces(self, sums: Float32) -> Chunking:
        return Chunking(len(sums), 1 if self._context.setup.chunk_scale else largest_chunk(len(sums)))

    def end_round(self) -> None:
        """Forget who has asked, too."""
        self.stop()
        self._answers.clear()

    @on_message(CodecSumsRequest)
    def provide(self, peer: str, message: CodecSumsRequest) -> None:
        """The sums follow from the messages that the next stage gets anyway."""
        context = self._context
        member = context.view.member(peer)
        done = self._replica.known(message.average_hash)
        is_next = member is not None and member.stage == context.me.stage + 1 and hands_on_sums(context)
        if not is_next or done is None or isinstance(done.average, KeptGradient):
            context.ignore("a request for sums that are not provided here")
            return
        sums = done.average[sum_spans(context.setup.gradient_layouts, context.me.stage)[1]]
        if not self._pieces(sums).elements(message.piece) or self._answers[peer, message.piece] >= MAX_ANSWERS:
            context.ignore("too many requests for a codec's sums")
            return
        self._answers[peer, message.piece] += 1
        answer = CodecSums(message.step_id, message.average_hash, message.piece)
        context.send(peer, answer, (self._pieces(sums).cut(sums, message.piece),))

    def take_over(self, source: SumsSource, own: CompletedAverage, report: Callable[[CompletedAverage], None]) -> None:
        """Call `report` with the own average once it has the source's sums."""
        context = self._context
        fetch = self._fetch
        assert not isinstance(own.average, KeptGradient)
        if fetch is None or (fetch.source, fetch.own.digest) != (source, own.digest):
            sums = np.empty_like(own.average[sum_spans(context.setup.gradient_layouts, context.me.stage)[0]])
            fetch = self._fetch = _Fetch(source, own, sums, report)
        fetch.report = report
        self._continue(fetch)

    def _continue(self, fetch: _Fetch) -> None:
        context = self._context
        while len(fetch.awaited) < WINDOW and fetch.begun < self._pieces(fetch.sums).count:
            self._ask(fetch, fetch.begun)
            fetch.begun += 1
        if fetch.awaited:
            context.timeouts.after(context.now, ("codec_sums",), context.setup.min_timeout_s / 2, "")
            return
        context.timeouts.cancel(("codec_sums",))
        fetch.result = fetch.result or self._completed(fetch)
        fetch.report(fetch.result)

    def _ask(self, fetch: _Fetch, piece: int) -> None:
        fetch.awaited.add(piece)
        self._context.send(fetch.source.peer, CodecSumsRequest(self._context.step_id, fetch.source.average_hash, piece))

    @on_message(CodecSums)
    def receive(self, peer: str, message: CodecSums, tensors: Tensors) -> None:
        """Take a piece, and ask for the next."""
        fetch = self._fetch
        values = tensors[0]
        if (
            fetch is None
            or fetch.source != SumsSource(peer, message.average_hash)
            or message.piece not in fetch.awaited
        ):
            self._context.ignore("sums that were not asked for")
            return
        place = self._pieces(fetch.sums).cut(fetch.sums, message.piece)
        if values.dtype != np.float32 or values.shape != place.shape:
            self._context.ignore("sums of another size")
            return
        place[:] = values
        fetch.awaited.remove(message.piece)
        self._continue(fetch)

    @on_timer("codec_sums")
    def overdue(self, timer: str, text: str) -> None:
        """Ask again. The leader has the deadline."""
        if (fetch := self._fetch) is not None:
            for piece in sorted(fetch.awaited):
                self._ask(fetch, piece)
            self._continue(fetch)

    def _completed(self, fetch: _Fetch) -> CompletedAverage:
        """The sums are too small to change the norm."""
        context = self._context
        own = fetch.own
        assert not isinstance(own.average, KeptGradient)
        format_ = format_of_step(context.setup, context.me.stage, own.step, len(own.average), own.replicas)
        replaced = sum_spans(context.setup.gradient_layouts, context.me.stage)[0]
        hashes = list(own.hashes)
        codes = list(own.codes)
        result = replace(own, other_sums=(replaced, fetch.sums))
        result.exchange_sums()
        for chunk in range(format_.count):
            span = format_.span(chunk)
            if span.stop > replaced.start and span.start < replaced.stop:
                array = format_.encode(chunk, own.average[span], None)
                hashes[chunk] = digest(array)
                if codes:
                    codes[chunk] = array
        result.exchange_sums()
        return replace(result, digest=average_digest(hashes), hashes=tuple(hashes), codes=tuple(codes))


# Whether both sides of each boundary have the same sums for their codec. Pure functions.
#
# A codec whose two sides learn from different sums decodes wrongly from then on. In a flowing round they differ if one
# side has dropped what the other has counted, or if a stranger has changed them. So founders compare random
# projections. Where they differ, the receiving side takes over the sums of the sending one.


PROJECTIONS = 8
TOLERANCE = 1e-5
"""Stages add the same terms in another order. One microbatch of 4,000 changes the sums by 25 times as much."""
PLAUSIBLE = 8.0
"""The sending side's sums may be this many times as large as those of the receiving side, which has lost members."""

Sketch = tuple[float, ...]


def sketches_of(average: Float32, layouts: Sequence[GradientLayout], stage: int, seed: int) -> tuple[Sketch, ...]:
    """Return the sketches of the sums for the boundaries before and after a stage; none if it has no sums."""
    if not layouts or not layouts[stage].sums or layouts[stage].length != len(average):
        return ()
    return tuple(_sketch(average[span], seed) for span in sum_spans(layouts, stage))


def sum_spans(layouts: Sequence[GradientLayout], stage: int) -> tuple[slice, slice]:
    """Return where a stage's vector has the sums for the boundary before it, and for that after it."""
    before = 0
    for layout in layouts[:stage]:
        before = layout.sums - before
    first = layouts[stage].parameters
    return slice(first, first + before), slice(first + before, layouts[stage].length)


def _sketch(sums: Float32, seed: int) -> Sketch:
    if not sums.any():  # as in most rounds
        return ()
    signs = np.random.default_rng(seed).integers(0, 1 << PROJECTIONS, len(sums), np.uint8)
    by_signs = np.bincount(signs, sums, 1 << PROJECTIONS)
    patterns = np.arange(1 << PROJECTIONS)
    return tuple(float(np.sum(by_signs * (1 - 2 * (patterns >> bit & 1)))) for bit in range(PROJECTIONS))


def differing_sides(stages: Sequence[Sequence[Sketch]]) -> dict[int, tuple[Sketch, Sketch]]:
    """Return stage -> the sketches of the sending and the receiving side of the boundary before it, if they differ."""
    found = {}
    for stage, (earlier, later) in enumerate(pairwise(stages), 1):
        sent = earlier[-1] if earlier else ()
        received = later[0] if later else ()
        if len(sent) != len(received) or not math.dist(sent, received) <= TOLERANCE * math.hypot(*sent):
            found[stage] = (sent, received)
    return found


def is_plausible(sent: Sketch, received: Sketch) -> bool:
    """Whether lost work can explain the difference between two sides. A side without sums contradicts nothing."""
    return not received or math.hypot(*sent) <= PLAUSIBLE * math.hypot(*received)


def boundaries_agree(stages: Sequence[Sequence[Sketch]]) -> bool:
    """Whether the codecs may learn, by the sketches of each stage."""
    return not differing_sides(stages)

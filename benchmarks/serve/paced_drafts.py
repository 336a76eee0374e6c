"""What drafts gain if the stages are as fast as GPUs, in virtual time.

The serving protocol, its choice of drafts and the draft model are real. The stages replay answers that the served
model has given. Each pass, also of the draft model, takes the time that the planner assumes for an RTX 4090 in bf16.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np

from actors.inference.serving import events as serving
from actors.inference.serving.context import ServingSetup
from actors.inference.serving.protocol import ServingProtocol
from actors.inference.serving.requests import Request
from actors.interface.serve_config import ServeConfig
from actors.steps.consensus.committed_view import CommittedView, Voter
from actors.steps.shared import effects, events
from orchestrator.planning.chat_speed import pass_s
from orchestrator.planning.layouts.forecasts import HANDLING_S
from orchestrator.planning.machines.known_cards import GEFORCE_SHARE, GPUS
from orchestrator.planning.machines.participant import PlannedParticipant
from orchestrator.testing.kernel import Kernel
from sharding.config import ModelConfig
from sharding.generation.batch import NO_TOKEN, Batch, BatchResult
from sharding.generation.decoder import CachedSequence, follow
from sharding.generation.drafting import Drafting
from sharding.generation.engine import ServingEngine
from sharding.plan.partition import StageSpec, partition, whole_stage

_GPU = GPUS["rtx-4090"]
CARD = PlannedParticipant(
    "card", GEFORCE_SHARE * _GPU.tflops * 1e12, on_gpu=True, memory_bytes_per_s=_GPU.gb_per_s * 1e9
)
VALUE_BYTES = 2
UPLINK_BYTES_PER_S = 20e6 / 8
PAUSE_S = 60.0
"""Between the beginnings of two answers."""


@dataclass(frozen=True)
class Recorded:
    """A request, and the answer that the served model has given to it."""

    request: Request
    answer: tuple[int, ...]


class _ReplayingStage:
    """Returns rows of zeros. The last stage returns the recorded tokens, as far as the drafts agree with them."""

    def __init__(self, model: ModelConfig, stage: StageSpec) -> None:
        self.text: list[int] = []
        self._width = model.hidden_size
        self._is_last = stage.head
        self._sequences: dict[int, CachedSequence] = {}

    def generate(self, batch: Batch) -> BatchResult:
        spans = follow(self._sequences, batch)
        if not (self._is_last and spans):
            return BatchResult(np.zeros((sum(one.tokens for one in spans), self._width), np.uint16))
        (span,) = spans
        first = max(span.first + 1, self._sequences[span.slot].settings.prompt_tokens)
        ends = range(first, len(span.ids) + 1)
        tokens = [self.text[end] for end in ends if span.ids[:end] == self.text[:end]] or [NO_TOKEN]
        return BatchResult(np.array(tokens[-1:]), agreed=(tuple(tokens[:-1]),))


class PacedStages:
    """One replica of each stage. Requests enter at stage 0.

    Args:
        model: the served one.
        small: its draft model.
        stages: their number.
        delay_s: of each link, in one direction.
    """

    def __init__(self, model: ModelConfig, small: ServingEngine, stages: int, delay_s: float) -> None:
        self._kernel = Kernel(0)
        self._model = model
        self._delay_s = delay_s
        self._draft_s = pass_s(small.spec.model, whole_stage(small.spec.model), CARD, VALUE_BYTES, 1)
        self._stages = {f"s{one.index}": one for one in partition(model, stages)}
        self._replays = {name: _ReplayingStage(model, one) for name, one in self._stages.items()}
        self._drafting = Drafting(self._replays["s0"], small, model.vocab_size)
        self._requests = 0
        self._ids: list[int] = []
        self._answered_at = 0.0
        setup = ServingSetup(
            stages,
            model.vocab_size,
            model.max_positions,
            cache_bytes=1 << 30,
            bytes_per_token=(1,) * stages,
            max_requests=1,
            max_drafts=ServeConfig().max_drafts,
            has_draft_model=True,
        )
        self._tick_s = setup.tick_s
        view = CommittedView(1, tuple(Voter(name, 0, name, one.index) for name, one in self._stages.items()))
        self._protocols = {name: ServingProtocol(setup, name, lambda _: 2 * delay_s, 0, "") for name in self._stages}
        for name, stage in self._stages.items():
            self._handle(name, serving.Situation(view, stage.index, 0, is_built=True, held=0))
            for peer in self._stages:
                self._handle(name, events.PeerUp(peer))
            self._kernel.after(self._tick_s, self._tick, name)

    def seconds(self, texts: Sequence[Recorded], max_drafts: int) -> float:
        """Return the time of these answers, with their prompts. Raises SystemExit if one is not the recorded one."""
        total = 0.0
        for one in texts:
            for replay in self._replays.values():
                replay.text = [*one.request.prompt, *one.answer]
            self._ids = []
            self._requests += 1
            began = self._kernel.now
            request = replace(one.request, uses_cache=False, max_drafts=max_drafts)
            self._handle("s0", serving.Requested(self._requests, request))
            self._kernel.run(began + PAUSE_S)
            if tuple(self._ids) != one.answer:
                raise SystemExit("The paced stages have not given the recorded answer.")
            total += self._answered_at - began
        return total

    def _tick(self, name: str) -> None:
        self._handle(name, events.Tick())
        self._kernel.after(self._tick_s, self._tick, name)

    def _handle(self, name: str, event: serving.Event) -> None:
        for effect in self._protocols[name].handle(self._kernel.now, event):
            match effect:
                case effects.Send(to, message, tuple() as tensors):
                    seconds = self._delay_s + HANDLING_S + sum(one.nbytes for one in tensors) / UPLINK_BYTES_PER_S
                    self._kernel.after(seconds, self._handle, to, events.Received(name, message, tensors))
                case serving.ComputeBatch(number, batch):
                    result, seconds = self._compute(name, batch)
                    self._kernel.after(seconds, self._handle, name, serving.BatchComputed(number, result))
                case serving.Answered() if effect.update.ids:
                    self._ids += effect.update.ids
                    self._answered_at = self._kernel.now

    def _compute(self, name: str, batch: Batch) -> tuple[BatchResult, float]:
        stage = self._stages[name]
        result = BatchResult.of((self._drafting if stage.embedding else self._replays[name]).generate(batch))
        drafts = sum(map(len, result.drafts))
        result = replace(result, drafting_s=drafts * self._draft_s, draft_s=bool(drafts) * self._draft_s)
        rows = drafts + sum(tokens for _, tokens in batch.pieces)
        return result, result.drafting_s + (pass_s(self._model, stage, CARD, VALUE_BYTES, rows) if rows else 0.0)

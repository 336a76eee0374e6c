"""The table and the figures of the study, from the trainings that are finished."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from statistics import mean, stdev

from rich import box
from rich.console import Console
from rich.table import Column, Table

from benchmarks.codecs.contenders import CONTROLS, DENSE_NAME, DENSE_WITH_IDS, SUBSPACE, SUBSPACE_QUANTIZED
from benchmarks.codecs.speed import CodingTime
from benchmarks.codecs.training import Training

GOAL = 0.75
"""`tokens_to_loss` counts the tokens until the loss that `dense` has after this share of its tokens."""
NOT_REACHED = 1 / GOAL
"""All tokens of a training, relative to those until the goal."""
CONTROL_FIGURES = {
    SUBSPACE: "subspace_loss_excess_at_16x",
    SUBSPACE_QUANTIZED: "subspace_quantized_loss_excess_at_16x",
    DENSE_WITH_IDS: "dense_with_ids_loss_excess",
}


@dataclass(frozen=True)
class CodecResult:
    """What the trainings of one codec show, compared with `dense` at the same seeds."""

    codec: str
    seeds: int
    """Pairs of finished trainings."""
    forward_bytes: float
    backward_bytes: float
    ratio: float
    """Bytes of bf16 over those of this codec, both directions together."""
    loss: float
    """Mean validation loss after all tokens."""
    excess: float
    """Mean relative excess over the loss of `dense`."""
    spread: float
    """Standard deviation of the excess between seeds; NaN with one seed."""
    tokens_to_loss: float
    """Tokens to the goal over those of `dense`. A training that did not reach it counts as `NOT_REACHED`."""
    curve: tuple[tuple[int, float], ...]
    """(tokens, mean relative excess) at each validation but that of the untrained model."""


def codec_results(trainings: Iterable[Training], hidden_size: int) -> list[CodecResult]:
    """Return the results of the codecs whose trainings have a counterpart with `dense`, in the order of the ratio."""
    by_codec: dict[str, dict[int, Training]] = {}
    for one in trainings:
        by_codec.setdefault(one.codec, {})[one.seed] = one
    dense = by_codec.get(DENSE_NAME, {})
    found = []
    for codec, by_seed in by_codec.items():
        pairs = [(one, dense[seed]) for seed, one in sorted(by_seed.items()) if seed in dense]
        if pairs:
            found.append(_compare(codec, pairs, hidden_size))
    return sorted(found, key=lambda result: result.ratio)


def _compare(codec: str, pairs: Sequence[tuple[Training, Training]], hidden_size: int) -> CodecResult:
    one = pairs[0][0]

    def excess_at(validation: int) -> list[float]:
        return [training.losses[validation][1] / dense.losses[validation][1] - 1 for training, dense in pairs]

    excess = excess_at(-1)
    return CodecResult(
        codec,
        len(pairs),
        one.forward_bytes,
        one.backward_bytes,
        ratio=2 * 2 * hidden_size / (one.forward_bytes + one.backward_bytes),
        loss=mean(training.losses[-1][1] for training, _ in pairs),
        excess=mean(excess),
        spread=stdev(excess) if len(excess) > 1 else math.nan,
        tokens_to_loss=mean(_tokens_to_loss(training, dense) for training, dense in pairs),
        curve=tuple((tokens, mean(excess_at(number))) for number, (tokens, _) in enumerate(one.losses) if tokens),
    )


def _tokens_to_loss(training: Training, dense: Training) -> float:
    goal_tokens = GOAL * dense.losses[-1][0]
    goal = _loss_at(dense, goal_tokens)
    for (before, higher), (after, lower) in pairwise(training.losses):
        if lower <= goal < higher:
            return (before + (after - before) * (higher - goal) / (higher - lower)) / goal_tokens
    return NOT_REACHED


def _loss_at(training: Training, tokens: float) -> float:
    """Return the loss after `tokens` tokens, interpolated between two validations."""
    for (before, higher), (after, lower) in pairwise(training.losses):
        if before <= tokens <= after:
            return higher + (lower - higher) * (tokens - before) / (after - before)
    raise AssertionError("the training was validated at its end")


def figures(results: Sequence[CodecResult]) -> dict[str, float]:
    """Return the figures for which there are results. A codec that compresses more also counts for lower ratios."""
    found: dict[str, float] = {}
    own = [result for result in results if result.codec not in CONTROLS]
    for ratio in (4, 16, 64):
        enough = [result for result in own if result.ratio >= ratio]
        if enough:
            best = min(enough, key=lambda result: result.excess)
            found[f"best_loss_excess_at_{ratio}x"] = best.excess
            if ratio == 16:
                found["tokens_to_loss_ratio_at_16x"] = best.tokens_to_loss
    return found | {CONTROL_FIGURES[one.codec]: one.excess for one in results if one.codec in CONTROL_FIGURES}


LINK_MBPS = 80
COLUMNS = (
    "codec",
    "seeds",
    "bytes a token, forward",
    "backward",
    "fewer than bf16",
    "loss",
    "more than dense",
    "tokens to loss",
    "ms to encode a MB",
    "ms to decode",
    f"ms to send at {LINK_MBPS} Mbit/s",
)


def rows(results: Sequence[CodecResult], coding: Mapping[str, CodingTime]) -> list[tuple[str, ...]]:
    """Return the cells of the table for people. `coding`: the times of those codecs that were measured."""
    found: list[tuple[str, ...]] = []
    for one in results:
        spread = "" if math.isnan(one.spread) else f" ± {one.spread:.2%}"
        time = coding.get(one.codec)
        cells = (
            one.codec,
            str(one.seeds),
            f"{one.forward_bytes:.1f}",
            f"{one.backward_bytes:.1f}",
            f"{one.ratio:.1f}x",
            f"{one.loss:.4f}",
            f"{one.excess:.2%}{spread}",
            f"{'over ' * (one.tokens_to_loss == NOT_REACHED)}{one.tokens_to_loss:.2f}",
            f"{time.encode:.1f}" if time else "–",
            f"{time.decode:.1f}" if time else "–",
            f"{8e3 / LINK_MBPS / 2 / one.ratio:.1f}",  # a MB of fp32 is half a MB of bf16
        )
        found.append(cells)
    return found


def print_tables(console: Console, title: str, cells: Sequence[Sequence[str]]) -> None:
    """Print what `rows` returns as two tables, loss and costs, because one would not fit into 80 columns."""
    for heading, columns in ((title, (1, 4, 5, 6, 7)), (None, (2, 3, 8, 9, 10))):
        table = Table(Column(COLUMNS[0], no_wrap=True), title=heading, box=box.SIMPLE_HEAD, padding=(0, 0, 0, 1))
        for number in columns:
            words = (*COLUMNS[number].split(), *(row[number] for row in cells))
            table.add_column(COLUMNS[number], justify="right", width=max(map(len, words)))
        for row in cells:
            table.add_row(row[0], *(row[number] for number in columns))
        console.print(table)

"""Chooses tokens so that each depends only on its logits, its answer's seed and its position.

So another replica goes on with the same text, and a draft model can guess what will be drawn. It uses the Gumbel-max
trick: logits that differ by rounding change a choice only if two candidates are nearly tied. The trick is applied
twice, to choose a group of ids and then an id within it. That gives the same distribution with about a thousand random
numbers instead of one for each id, so the host can make them, and a seed means the same on all devices.

The first draw is from all tokens, and stands if top-p and min-p allow its token. Otherwise, and always with top-k, a
second draw is from the allowed tokens only. The result has exactly the filtered distribution, and a CPU seldom has to
sort.

The *odds* of a token are its probability divided by that of the likeliest one.

Legend: R rows, V vocabulary, C candidates, G groups, S ids of a group.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor
from torch.nn import functional

from sharding.accelerators import accelerator
from sharding.codecs.shared_memory import on_device
from sharding.sampling.rule import NOT_FINITE, SamplingRule

Array = npt.NDArray[Any]

GROUP = 128
LOWEST_TEMPERATURE = 1e-20
LOWEST_SCORE = -80.0
"""The exponential of a lower score is slow on a CPU. No noise is large enough to let a token with this score win."""


def choose_tokens(logits_RV: Tensor, rules: Sequence[SamplingRule], positions: Sequence[int]) -> list[int]:
    """Return a token id for each row, or `NOT_FINITE`. Penalties must have been applied by `penalize`."""
    tokens: list[int] = chosen_on_device(logits_RV, rules, positions).tolist()
    return tokens


def chosen_on_device(logits_RV: Tensor, rules: Sequence[SamplingRule], positions: Sequence[int]) -> Tensor:
    """Return a tensor with a token id for each row, as `choose_tokens` chooses them.

    It waits for no GPU, apart from those that lack float64.
    """
    if not logits_RV.is_cpu and accelerator(logits_RV.device).has_float64:
        return chosen_together(logits_RV.float(), rules, positions)
    size = logits_RV.shape[1]
    draws = zip(rules, positions, strict=True)
    # All noise is made first, because the passes over a row push the generator's code out of the CPU's cache.
    noises = [None if _is_greedy(rule) else _noise(rule.seed, position, size) for rule, position in draws]
    rows = zip(logits_RV.detach().float().cpu().numpy(), rules, noises, strict=True)
    odds = torch.zeros(0 if all(map(_is_greedy, rules)) else size + -size % GROUP)
    return torch.tensor([_chosen_alone(*row, odds) for row in rows], dtype=torch.int64, device=logits_RV.device)


def _is_greedy(rule: SamplingRule) -> bool:
    return rule.temperature < LOWEST_TEMPERATURE or rule.top_k == 1


def _noise(seed: int, position: int, size: int) -> Array:
    """Return exponential noise for two draws, [2, S + G]. The raw stream is the same in all versions of numpy."""
    bits = np.random.PCG64([position, seed % 2**64]).random_raw(GROUP + math.ceil(size / GROUP)).view(np.uint32)
    noise: Array = -np.log((bits + 0.5) * 2.0**-32).astype(np.float32)
    return noise.reshape(-1, 2).T


def chosen_together(logits_RV: Tensor, rules: Sequence[SamplingRule], positions: Sequence[int]) -> Tensor:
    """Choose for all rows at once, and never branch on a value. This is the form for a GPU."""
    highest_R, tokens_R = logits_RV.max(1)
    size = logits_RV.shape[1]
    device = str(logits_RV.device)
    if drawn := [row for row, rule in enumerate(rules) if not _is_greedy(rule)]:
        noise = on_device(np.stack([_noise(rules[row].seed, positions[row], size) for row in drawn], 1), device)
        rows = on_device(np.array(drawn), device)
        rules = [rules[row] for row in drawn]
        settings = [(1 / min(rule.temperature, 1e30), rule.min_p, rule.top_p, 0 < rule.top_k < size) for rule in rules]
        factor_R1, least_R1, top_p_R1, has_top_k_R1 = on_device(np.array(settings, np.float32), device).chunk(4, 1)
        odds_RV = logits_RV[rows].sub_(highest_R[rows, None]).mul_(factor_R1).exp_()
        odds_RV = functional.pad(odds_RV, (0, -size % GROUP))
        # Raise each row's lowest allowed odds from min-p to those of the last token that top-k and top-p keep.
        if any(rule.top_k or rule.top_p < 1 for rule in rules):
            counts = np.array([[min(rule.top_k or size, size)] for rule in rules])
            sorted_RC = odds_RV.topk(int(counts.max())).values
            sums_RC = sorted_RC.cumsum(1, dtype=torch.float64)
            last_R1 = torch.searchsorted(sums_RC, sums_RC.gather(1, on_device(counts - 1, device)) * top_p_R1)
            least_R1 = least_R1.maximum(sorted_RC.gather(1, last_R1.clamp_(max=sorted_RC.shape[1] - 1)))
        first_R1 = _draw_rows(odds_RV, noise[0])
        second_R1 = _draw_rows(odds_RV * (odds_RV >= least_R1), noise[1])
        stands_R1 = (odds_RV.gather(1, first_R1) >= least_R1) & (has_top_k_R1 == 0)
        tokens_R[rows] = first_R1.where(stands_R1, second_R1)[:, 0]
    return tokens_R.masked_fill_(~highest_R.isfinite(), NOT_FINITE)


def _draw_rows(odds_RV: Tensor, noise: Tensor) -> Tensor:
    """Draw a token for each row: first a group, then an id in it. The largest odds / exponential noise wins."""
    group_R1 = odds_RV.view(len(noise), -1, GROUP).sum(2).div_(noise[:, GROUP:]).argmax(1, keepdim=True)
    ids_RS = group_R1 * GROUP + torch.arange(GROUP, device=odds_RV.device)
    return ids_RS.gather(1, odds_RV.gather(1, ids_RS).div_(noise[:, :GROUP]).argmax(1, keepdim=True))


def _chosen_alone(logits_V: Array, rule: SamplingRule, noise: Array | None, odds: Tensor) -> int:
    """Choose one row's token on a CPU, as `chosen_together` would, but in few passes. `odds` is scratch memory."""
    token = int(logits_V.argmax())
    size = len(logits_V)
    if not math.isfinite(highest := float(logits_V[token])):
        return NOT_FINITE
    if noise is None:
        return token

    def odds_of(logits: Array, out: Tensor | None = None) -> Tensor:
        scores = torch.sub(torch.from_numpy(logits), highest, out=out).mul_(1 / min(rule.temperature, 1e30))
        return scores.clamp_(min=LOWEST_SCORE).exp_()

    if 0 < rule.top_k < size:
        # The k-th largest logit of the first ids is a lower bound for that of all, and spares a sort of all.
        bound = np.partition(logits_V[: GROUP * rule.top_k], -rule.top_k)[-rule.top_k]
        ids_C = np.flatnonzero(logits_V >= bound)
        odds_C = odds_of(logits_V[ids_C]).numpy()
        least = _least_odds(np.partition(odds_C, -rule.top_k)[-rule.top_k :], rule)
        odds.zero_().numpy()[ids_C] = odds_C * (odds_C >= least)
        return _draw_row(odds, noise[1])[0]
    odds_V = odds_of(logits_V, odds[:size])
    token, total = _draw_row(odds, noise[0])
    own = float(odds.numpy()[token])
    # If this token is refused, so are all that are not likelier. So they are erased in place, for the second draw.
    likelier = float(torch.threshold_(odds_V, own, 0).sum()) if rule.top_p < 1 else 0.0
    if own >= rule.min_p and likelier < rule.top_p * total:
        return token
    left_V = odds_V.numpy()
    left_V *= left_V >= _least_odds(left_V.compress(left_V > own), rule, total)
    return _draw_row(odds, noise[1])[0]


def _draw_row(odds: Tensor, noise: Array) -> tuple[int, float]:
    """Return a token, and the sum of all odds."""
    sums_G = odds.view(-1, GROUP).sum(1).numpy()
    first = int((sums_G / noise[GROUP:]).argmax()) * GROUP
    return first + int((odds.numpy()[first : first + GROUP] / noise[:GROUP]).argmax()), float(sums_G.sum())


def _least_odds(odds_C: Array, rule: SamplingRule, total: float = 0.0) -> float:
    """Return the lowest odds that min-p and top-p allow. Top-p is a share of `total`, or for 0 of all `odds_C`."""
    sorted_C = np.sort(odds_C)[::-1]
    sums_C = sorted_C.cumsum(dtype=np.float64)
    last = min(int(sums_C.searchsorted(rule.top_p * (total or sums_C[-1]))), len(sums_C) - 1)
    return max(rule.min_p, float(sorted_C[last]))


def penalize(logits_RV: Tensor, rows: Sequence[tuple[int, SamplingRule, Sequence[int], int]]) -> None:
    """Apply penalties and biases in place. `rows` has (row, its rule, the ids before it, where its answer begins)."""
    places = []
    changes = []
    for row, rule, ids, answer_from in rows:
        text = np.array(ids, np.int64)
        biased = np.array([token for token, _ in rule.bias], np.int64)
        tokens = np.union1d(text, biased)
        counts = np.bincount(tokens.searchsorted(text[answer_from:]), minlength=len(tokens))
        added = -float(rule.frequency_penalty) * counts - rule.presence_penalty * (counts > 0)
        added[tokens.searchsorted(biased)] += [bias for _, bias in rule.bias]
        factors = np.where(np.isin(tokens, text[-rule.repetition_window :]), rule.repetition_penalty, 1.0)
        places.append(row * logits_RV.shape[1] + tokens)
        changes.append(np.array([factors, added], np.float32))
    if rows:
        flat = logits_RV.view(-1)
        device = str(logits_RV.device)
        places_C = on_device(np.concatenate(places), device)
        factor_C, added_C = on_device(np.concatenate(changes, 1), device).unbind()
        old_C = flat[places_C]
        flat[places_C] = torch.where(old_C > 0, old_C / factor_C, old_C * factor_C).add_(added_C)

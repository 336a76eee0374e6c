"""Chooses tokens so that each depends only on its logits, its answer's seed and its position.

So another replica goes on with the same text, and a draft model can guess what will be drawn. It uses the Gumbel-max
trick: logits that differ by rounding change a choice only if two candidates are nearly tied. The trick is applied
twice, to choose a group of ids and then an id within it. That gives the same distribution with about a thousand random
numbers instead of one for each id, so the host can make them, and a seed means the same on all devices.

Legend: R rows, V vocabulary, C candidates, G groups, S ids of a group.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from sharding.codecs.shared_memory import on_device
from sharding.generation.batch import NOT_FINITE, Array, SamplingRule

GROUP = 128
LIKELY = 256
"""Deprecated, and not used."""
LOWEST_SCORE = -80.0
"""The exponential of a lower score is slow on a CPU. No noise is large enough to let a token with this score win."""


def choose_tokens(logits_RV: Tensor, rules: Sequence[SamplingRule], positions: Sequence[int]) -> list[int]:
    """Return a token id for each row, or `NOT_FINITE`."""
    tokens: list[int] = chosen_on_device(logits_RV, rules, positions).tolist()
    return tokens


def chosen_on_device(logits_RV: Tensor, rules: Sequence[SamplingRule], positions: Sequence[int]) -> Tensor:
    """Do the same without waiting for the device. Penalties must have been applied by `penalize`."""
    logits_RV, device = logits_RV.detach().float(), str(logits_RV.device)
    # On a CPU, numpy finds the largest value ten times faster than torch.
    tokens_R = torch.from_numpy(logits_RV.numpy().argmax(1)) if logits_RV.is_cpu else logits_RV.argmax(1)
    highest_R1 = logits_RV.gather(1, tokens_R[:, None])
    drawn = [row for row, rule in enumerate(rules) if rule.temperature and rule.top_k != 1]
    if logits_RV.is_cpu:  # a single row stays in the processor's cache
        for one in (slice(row, row + 1) for row in drawn):
            tokens_R[one] = _drawn(logits_RV[one] - highest_R1[one], rules[one], positions[one])
    elif drawn:
        rows = on_device(np.array(drawn), device)
        scores_RV = logits_RV[rows].sub_(highest_R1[rows])
        tokens_R[rows] = _drawn(scores_RV, [rules[row] for row in drawn], [positions[row] for row in drawn])
    return tokens_R.masked_fill_(~highest_R1[:, 0].isfinite(), NOT_FINITE)


def _drawn(scores_RV: Tensor, rules: Sequence[SamplingRule], positions: Sequence[int]) -> Tensor:
    """Draw from logits whose largest is 0 in each row. They are overwritten."""
    (rows, size), device = scores_RV.shape, str(scores_RV.device)
    figures = [(1 / min(max(rule.temperature, 1e-30), 1e30), rule.min_p) for rule in rules]
    factor_R1, least_R1 = on_device(np.array(figures, np.float32), device).chunk(2, 1)
    odds_RV = scores_RV.mul_(factor_R1).clamp_(min=LOWEST_SCORE).exp_()
    if has_top := any(rule.top_k or rule.top_p < 1 for rule in rules):
        least_R1 = least_R1.maximum(_least_odds(odds_RV, rules))
    if has_top or any(rule.min_p for rule in rules):
        odds_RV.mul_(odds_RV.clone().ge_(least_R1))
    odds_RGS = (functional.pad(odds_RV, (0, -size % GROUP)) if size % GROUP else odds_RV).reshape(rows, -1, GROUP)
    noises = [_noise(rule.seed, at, GROUP + odds_RGS.shape[1]) for rule, at in zip(rules, positions, strict=True)]
    noise = on_device(np.stack(noises), device)
    group_R = odds_RGS.sum(2).div_(noise[:, GROUP:]).argmax(1)
    odds_RS = odds_RGS[torch.arange(rows, device=device), group_R]
    return odds_RS.div_(noise[:, :GROUP]).argmax(1).add_(group_R, alpha=GROUP)


def _noise(seed: int, position: int, count: int) -> Array:
    """Return exponential noise. numpy keeps the raw stream of a bit generator the same in all its versions."""
    bits = np.random.PCG64([position, seed % 2**64]).random_raw(count) >> np.uint64(12)
    noise: Array = -np.log((bits + 0.5) * 2.0**-52).astype(np.float32)
    return noise


def _least_odds(odds_RV: Tensor, rules: Sequence[SamplingRule]) -> Tensor:
    """Return [R, 1]: the odds of the last token that top-k leaves, and of those the fewest that have top-p together."""
    if odds_RV.is_cpu:
        return torch.tensor([[_least_of_row(odds_RV[0].numpy(), rules[0])]])
    size, device = odds_RV.shape[1], str(odds_RV.device)
    counts = np.array([[min(rule.top_k or size, size)] for rule in rules])
    top_p_R1 = on_device(np.array([[rule.top_p] for rule in rules], np.float64), device)
    sorted_RC = odds_RV.topk(int(counts.max())).values
    sums_RC = sorted_RC.cumsum(1, dtype=torch.float64)
    last_R1 = torch.searchsorted(sums_RC, sums_RC.gather(1, on_device(counts - 1, device)) * top_p_R1)
    return sorted_RC.gather(1, last_R1.clamp_(max=sorted_RC.shape[1] - 1))


def _least_of_row(odds_V: Array, rule: SamplingRule) -> float:
    """Do the same on a CPU, where sorting takes too long: halve the candidates until few are left."""
    odds_C = np.partition(odds_V, -rule.top_k)[-rule.top_k :] if 0 < rule.top_k < len(odds_V) else odds_V.copy()
    spare = (1 - rule.top_p) * float(torch.from_numpy(odds_C).sum())
    while (half := len(odds_C) // 2) > 32 * GROUP:
        odds_C.partition(half)
        lower = float(torch.from_numpy(odds_C[:half]).sum())
        odds_C, spare = (odds_C[half:], spare - lower) if lower <= spare else (odds_C[:half], spare)
    odds_C.sort()
    return float(odds_C[min(int(odds_C.cumsum(dtype=np.float64).searchsorted(spare, "right")), len(odds_C) - 1)])


def penalize(logits_RV: Tensor, rows: Sequence[tuple[int, SamplingRule, Sequence[int], int]]) -> None:
    """Apply penalties and biases in place. `rows` has (row, its rule, the ids before it, where its answer begins)."""
    places, changes = [], []
    for row, rule, ids, answer_from in rows:
        text, biased = np.array(ids, np.int64), np.array([token for token, _ in rule.bias], np.int64)
        tokens = np.union1d(text, biased)
        counts = np.bincount(tokens.searchsorted(text[answer_from:]), minlength=len(tokens))
        added = -float(rule.frequency_penalty) * counts - rule.presence_penalty * (counts > 0)
        added[tokens.searchsorted(biased)] += [bias for _, bias in rule.bias]
        factors = np.where(np.isin(tokens, text[-rule.repetition_window :]), rule.repetition_penalty, 1.0)
        places.append(row * logits_RV.shape[1] + tokens)
        changes.append(np.array([factors, added], np.float32))
    if rows:
        flat, device = logits_RV.view(-1), str(logits_RV.device)
        places_C = on_device(np.concatenate(places), device)
        (factor_C, added_C), old_C = on_device(np.concatenate(changes, 1), device).unbind(), flat[places_C]
        flat[places_C] = torch.where(old_C > 0, old_C / factor_C, old_C * factor_C).add_(added_C)

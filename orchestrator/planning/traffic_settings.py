"""Chooses the settings that trade loss for traffic: `averaging.interval`, `averaging.bits` and `codec.ratio`."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from itertools import product
from typing import Any, Final

from orchestrator.config.run_config import RunConfig
from orchestrator.planning.layouts.open_forecasts import has_flowing_rounds
from orchestrator.planning.layouts.search import best_estimates, least_costs
from orchestrator.planning.machines.participant import PlannedParticipant
from orchestrator.planning.worth.prices import PRICED_INTERVAL, extrapolated
from orchestrator.planning.worth.reached_loss import not_priced_sentence, priced, unpriced_codecs, unpriced_settings
from sharding.codecs.formats import FULL_WIDTH_RATIO, codec_method
from sharding.plan.optimizer_traits import outer_traits, traits

TOLERANCE = 0.1
"""For a pretrained model, settings that cost less loss are chosen even if a step takes this much longer."""
INTERVALS = (16, 32, 64, 128)
MIN_ROUNDS = 20
"""The fewest rounds of a run, for an interval above the first: no training run with fewer was measured."""
RATIOS = (16.0, 64.0)
"""The ratios of `transform` for a new model; those that `scripts/bench codecs` measures."""
PLAIN_RATIOS = (4.0, 5.0, 6.0)
"""Those that send all channels, with 8 to 5.3 bits in both directions together."""
FLOWING_INTERVAL = 8
FLOWING_RATIOS = (*RATIOS, 128.0)
FLOWING_BITS = (4, 2)
"""A new model in flowing rounds tries these, too."""

MANY_MACHINES = 24
"""From this many machines on, a new model's local steps get `MANY_REPLICAS_SETTINGS`."""
ROUNDING_WORTH = 1.1
"""Rounded gradients, and local steps, cost a new model no measured loss but its exactness: they must gain this much."""
TUNED_REPLICAS = 8
HIGHEST_TUNING_LR = 2.8e-3
"""No fine-tuning with local steps was measured with more replicas, or at a higher rate."""
SAME_RATE_GAIN_KEPT = 0.75
"""The share of a dense fine-tuning's gain that many replicas keep without a higher rate (`scripts/bench finetune --only
gain_kept`)."""

MANY_REPLICAS_SETTINGS: Final[dict[str, str | float]] = {
    "optimizer.name": "muon",
    "optimizer.muon_momentum": 0.8,
    "optimizer.beta2": 0.99,
    "averaging.outer_lr": 1.0,
    "averaging.outer_momentum": 0.4,
}
"""The settings with which the price of local steps was measured."""
SHORT_ROUNDS_MOMENTUM = 0.7
"""The outer momentum below `PRICED_INTERVAL`, where the study has more rounds to average over."""


def many_replicas_settings(interval: int) -> dict[str, str | float]:
    """Return the settings that the study has found for rounds of this length."""
    return MANY_REPLICAS_SETTINGS | (
        {"averaging.outer_momentum": SHORT_ROUNDS_MOMENTUM} if interval < PRICED_INTERVAL else {}
    )


def with_traffic_settings(
    config: RunConfig,
    participants: Sequence[PlannedParticipant],
    steps: float,
    kept: Collection[str] = (),
    *,
    fastest: bool = False,
) -> RunConfig:
    """Return the config with which a new model reaches a loss soonest.

    For a pretrained model, it has the settings that cost the least loss of those that are about the fastest.

    Args:
        config: of the run.
        participants: all that may take part.
        steps: of the run.
        kept: keys of the settings that must stay as they are.
        fastest: treat a new model as a pretrained one, whatever that costs in loss.
    """
    has_all_costs = not (config.model.is_pretrained or fastest)
    by_codec = []
    for coded in _codecs(config, kept):
        variants = []
        for own in averagings(coded, steps, kept):
            studied = _for_many(own, len(participants), kept)
            # A plan may use few of many machines, and Muon's slower update then gains nothing.
            is_slower = traits(studied.optimizer).orthogonalizes and not traits(own.optimizer).orthogonalizes
            variants += [studied, own] if has_all_costs and is_slower else [studied]
        by_codec.append(variants)
    if sum(map(len, by_codec)) == 1:
        return by_codec[0][0]
    seconds: list[tuple[RunConfig, float]] = []
    if has_all_costs and all(has_flowing_rounds(variant) for variants in by_codec for variant in variants):
        for variants in by_codec:  # here the mildest settings are usually the best, and then rule the others out
            longest = min((cost for _, cost in seconds), default=math.inf)
            seconds += zip(variants, reversed(least_costs(variants[::-1], participants, longest, 1.0)), strict=True)
        return min(seconds, key=lambda pair: pair[1])[0]
    if has_all_costs:
        for variants in reversed(by_codec):  # the strongest codec is usually the best, and then rules the others out
            longest = ROUNDING_WORTH * min((cost for _, cost in seconds), default=math.inf)
            seconds[:0] = zip(variants, least_costs(variants, participants, longest, ROUNDING_WORTH), strict=True)
        return min(seconds, key=lambda pair: pair[1] * ROUNDING_WORTH ** _is_inexact(pair[0]))[0]
    for variants in by_codec:
        seconds += zip(variants, best_estimates(variants, participants, fastest=fastest), strict=True)
    longest = (1 + TOLERANCE) * min(estimate for _, estimate in seconds)
    fast = (one for one, estimate in seconds if estimate <= longest)
    return min(fast, key=lambda one: (one.averaging.interval, -one.averaging.bits, one.codec.ratio))


def _is_inexact(config: RunConfig) -> bool:
    return config.averaging.has_local_steps or config.averaging.bits < 32


def _for_many(config: RunConfig, machines: int, kept: Collection[str]) -> RunConfig:
    """Return the config with the settings that cost many replicas the least loss. They only go together with Muon."""
    inner = traits(config.optimizer)
    has_custom = inner.is_custom or outer_traits(config.averaging).is_custom
    has_other = has_custom or ("optimizer.name" in kept and not inner.orthogonalizes)
    if machines < MANY_MACHINES or config.model.is_pretrained or not config.averaging.has_local_steps or has_other:
        return config
    studied = many_replicas_settings(config.averaging.interval)
    for key in sorted(studied.keys() - kept):
        section, name = key.split(".")
        changed: dict[str, Any] = {section: replace(getattr(config, section), **{name: studied[key]})}
        config = replace(config, **changed)
    return config


def with_tuning_settings(config: RunConfig, replicas: int, kept: Collection[str] = ()) -> RunConfig:
    """Return a fine-tuning's config in which local steps learn about as much as exact averages would at its rate.

    AdamW gives each replica's step the full length, noise included, so the mean of the steps is shorter by up to the
    root of their number. The short first rounds only help a new model, whose loss falls fast.
    """
    averaging = config.averaging
    optimizer = config.optimizer
    if "averaging.growth" not in kept:
        averaging = replace(averaging, growth=1.0)
    if "optimizer.lr" not in kept and traits(optimizer).is_elementwise_adam:
        raised = min(HIGHEST_TUNING_LR, optimizer.lr * math.sqrt(min(replicas, TUNED_REPLICAS)))
        optimizer = replace(optimizer, lr=max(optimizer.lr, float(f"{raised:.2g}")))
    return replace(config, averaging=averaging, optimizer=optimizer)


def best_seconds(
    config: RunConfig, participants: Sequence[PlannedParticipant], steps: float, kept: Collection[str] = ()
) -> float:
    """Return about the `cost_s` of a step with the best way to average; infinity if no layout fits."""
    return min(best_estimates(list(averagings(config, steps, kept)), participants))


def _has_free_ratio(config: RunConfig) -> bool:
    """A pretrained model pays far more for a higher ratio, so its user decides."""
    return codec_method(config.codec.name).has_ratio and not config.model.is_pretrained


def _is_flowing_pretraining(config: RunConfig) -> bool:
    """Only for this kind of run were the strongest settings measured together."""
    with_rounds = replace(config, averaging=replace(config.averaging, interval=FLOWING_INTERVAL))
    return has_flowing_rounds(with_rounds) and not config.model.is_pretrained


def tried_ratios(config: RunConfig) -> tuple[float, ...]:
    """Return the ratios of `transform` that a plan compares for a new model."""
    if config.codec.ratio <= FULL_WIDTH_RATIO:
        return PLAIN_RATIOS  # a plan does not take the plain export away from a config that has one
    if not _is_flowing_pretraining(config):
        return RATIOS
    return PLAIN_RATIOS + FLOWING_RATIOS


def _codecs(config: RunConfig, kept: Collection[str]) -> Iterator[RunConfig]:
    own = config.codec.ratio
    ratios = {own}
    if _has_free_ratio(config) and "codec.ratio" not in kept:
        ratios |= {ratio for ratio in tried_ratios(config) if ratio > own or _is_flowing_pretraining(config)}
    for ratio in sorted(ratios):
        yield config if ratio == own else replace(config, codec=replace(config.codec, ratio=ratio))


def averagings(config: RunConfig, steps: float, kept: Collection[str] = ()) -> Iterator[RunConfig]:
    """Yield the config, and then its variants with the other intervals and bits that a plan compares."""
    own = config.averaging
    longer = [one for one in INTERVALS if one == INTERVALS[0] or MIN_ROUNDS * one <= steps]
    tried = [(1, 32), (1, 8), *((interval, 4) for interval in longer)]
    if _is_flowing_pretraining(config):  # with an interval of 1, everybody would wait for each contributor
        tried = list(product([FLOWING_INTERVAL, *longer], FLOWING_BITS))
    if traits(config.optimizer).inexact_operation or outer_traits(own).is_custom:  # both need local steps
        tried = [(interval, bits) for interval, bits in tried if interval > 1]
    choices = {
        (own.interval if "averaging.interval" in kept else interval, own.bits if "averaging.bits" in kept else bits)
        for interval, bits in tried
    }
    yield config
    for interval, bits in sorted(choices - {(own.interval, own.bits)}):
        saved = config.checkpoint
        if "checkpoint.interval" not in kept:  # a checkpoint ends a round
            saved = replace(saved, interval=-(-saved.interval // interval) * interval)
        yield replace(config, averaging=replace(own, interval=interval, bits=bits), checkpoint=saved)


def changed_traffic_settings(config: RunConfig, chosen: RunConfig) -> dict[str, str]:
    """Return the values of the settings that `with_traffic_settings` or `with_tuning_settings` has changed, by key."""
    keys = (
        *(("averaging", name) for name in ("interval", "bits", "growth")),
        ("optimizer", "lr"),
        ("codec", "ratio"),
        ("checkpoint", "interval"),
        *(key.split(".") for key in MANY_REPLICAS_SETTINGS),
    )
    return {
        f"{section}.{name}": value if isinstance(value, str) else f"{value:.12g}"
        for section, name in keys
        if (value := getattr(getattr(chosen, section), name)) != getattr(getattr(config, section), name)
    }


def loss_costs(config: RunConfig, stages: int, replicas: int) -> list[str]:
    """Return a sentence for each of these settings that costs loss."""
    averaging = config.averaging
    prices = priced(config).prices
    unpriced = unpriced_settings(config, stages)
    found = [not_priced_sentence(unpriced)] if unpriced else []
    if averaging.has_local_steps and replicas > 1 and config.model.is_pretrained:
        found.append(
            f"Local steps learn less at the same rate: {TUNED_REPLICAS} replicas kept {SAME_RATE_GAIN_KEPT:.0%} of a "
            "small fine-tuning's gain, and all of it with optimizer.lr times the root of their number. That was not "
            "measured with a large model, so watch the first losses."
        )
    elif averaging.has_local_steps and replicas > 1:
        beyond = " and ".join(extrapolated(config, replicas))
        found.append(
            f"Local steps cost loss: with {replicas} replicas and interval {averaging.interval}, making up for it "
            f"takes {prices.local_steps_factor(config, replicas):.2f} times the tokens, by the measurements on a small "
            f"model{f', extrapolated to {beyond}' if beyond else ''}."
        )
    elif averaging.bits < 32 and replicas > 1:
        found.append(f"averaging.bits={averaging.bits} rounds the gradients, so runs differ slightly from exact ones.")
    has_worth = not config.model.is_pretrained and not unpriced_codecs(config, stages)
    if has_worth and (worth := prices.worth(config, stages)) < 1:
        source = "your trial" if prices.is_from_trial else "trials of tiny models; `tessera trial` measures your own"
        found.append(
            f"With these boundaries, the model learns like a plain one of {worth:.2f} times its size. "
            f"That is extrapolated from {source}."
        )
    return found

"""Formats the predicted gain of an open run over its lab alone, and what the lab and contributors need."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from orchestrator.planning.figures import DAY_S
from orchestrator.planning.improvements import Improvement
from orchestrator.planning.lab_alone import LabAlone
from orchestrator.planning.lab_needs import GIB, ContributorNeeds, LabNeeds
from orchestrator.planning.outlook import UPLINKS_MBPS, Gain, LabOutlook
from orchestrator.planning.run_plan import RunPlan
from orchestrator.planning.worth.reached_loss import not_priced_sentence, priced, unpriced_settings
from orchestrator.telemetry.format.text import count, duration, share, size

WORTH_NAMING = 1.05
"""A change that gains less than this is within a plan's error."""
WHOLE_DAYS = 10
"""From this many days on, hours would only pretend to be known."""
RANGE = (
    "At the low end, more tokens never make up for local steps, and compression costs the most that we have seen. "
    "At the high end, local steps cost what is published for a large model."
)


def verdict(plan: RunPlan, outlook: LabOutlook) -> str:
    """Return the plan's first line if contributors do not pay; else nothing."""
    if outlook.gain is None or outlook.gain >= 1 or all(machine.lab for machine in plan.participants):
        return ""
    if outlook.paying_up_mbps is None:
        return f"Contributors do not pay, even with uplinks of {UPLINKS_MBPS[-1]:,} Mbit/s."
    return f"Contributors do not pay. They would with uplinks of {outlook.paying_up_mbps:,.0f} Mbit/s, used all day."


def outlook_rows(plan: RunPlan, outlook: LabOutlook) -> Iterator[tuple[str, str]]:
    """Yield the label and the text of each line with which the plan of a lab begins."""
    yield from _time_rows(plan, outlook)
    yield "The lab needs", _lab(outlook.lab)
    if outlook.contributor is not None:
        yield "A home needs", _contributor(outlook.contributor)
    elif not all(machine.lab for machine in plan.participants):
        yield "A home needs", "The best layout uses none of these: they lack the memory for a stage, or are too slow."
    yield "Helps most", _improvements(outlook.improvements)


def _time_rows(plan: RunPlan, outlook: LabOutlook) -> Iterator[tuple[str, str]]:
    best = plan.best
    if outlook.factors is not None:
        yield "Gain", _gain(outlook.factors, outlook.paying_homes)
    used = outlook.contributor.machines if outlook.contributor else 0
    work = (
        f"{count(plan.tokens)} tokens, with {used:,} contributors. "
        f"Churn leaves {share(best.goodput)} of {count(best.tokens_per_s)} tokens/s"
    )
    yield "Open run", f"{days_text(outlook.days.measured)} for {work}."
    yield "Lab alone", _alone(outlook.alone)
    if unpriced := unpriced_settings(plan.chosen, best.layout.stages):
        yield "Loss penalty", not_priced_sentence(unpriced)
    elif not plan.chosen.model.is_pretrained:
        yield "Loss penalty", _penalty(plan)
    if outlook.gain_low != outlook.gain_high:
        yield "Range", RANGE


def _gain(gain: Gain, paying_homes: int | None) -> str:
    figure = f"{gain.figure:.2f}" if gain.low == gain.high else str(gain)
    text = (
        f"{figure} times as fast as the lab alone: the open run trains {gain.speed_factor:.2f} times its tokens a "
        f"second, and needs {gain.token_factor:.2f} times the tokens."
    )
    if paying_homes:
        text += f" It beats the lab alone from {paying_homes:,} such homes on."
    return text


def _penalty(plan: RunPlan) -> str:
    layout = plan.best.layout
    prices = priced(plan.chosen).prices
    return (
        f"With its compression, it learns like a plain model of {prices.worth(plan.chosen, layout.stages):.2f} times "
        f"the size. Its averages take {prices.local_steps_factor(plan.chosen, layout.most_replicas):.2f} times the "
        f"tokens of exact ones. Both are from {'your trial' if prices.is_from_trial else 'our trials of tiny models'}."
    )


def days_text(days: float) -> str:
    """Return a duration, in whole days if it is long."""
    return f"{days:,.0f} days" if days >= WHOLE_DAYS else duration(days * DAY_S)


def _alone(alone: LabAlone | None) -> str:
    if alone is None:
        return "The model does not fit the lab's machines."
    return (
        f"{days_text(alone.days)} to the same loss, with {count(alone.parameters)} parameters and "
        f"{count(alone.tokens)} tokens, {count(alone.batch)} a step, at {count(alone.tokens_per_s)} tokens/s."
    )


def _memory(card_gib: float, main_gib: float) -> str:
    main = f"{size(main_gib * GIB)} of main memory"
    return f"{size(card_gib * GIB)} on the GPU, {main}" if card_gib else main


def _mbps(rate: float) -> str:
    return f"{count(round(rate, 1))} Mbit/s"


def _lab(needs: LabNeeds) -> str:
    kind = "GPUs" if needs.card_memory_gib else "machines"
    text = f"{needs.machines:,} {kind} (each {_memory(needs.card_memory_gib, needs.main_memory_gib)})"
    if needs.holders:
        text += f", {needs.holders:,} holders without a GPU (each {size(needs.holder_memory_gib * GIB)} of main memory)"
    text += f", and a link of {_mbps(needs.up_mbps)} up and {_mbps(needs.down_mbps)} down."
    if needs.averaging_up_mbps > needs.up_mbps or needs.averaging_down_mbps > needs.down_mbps:
        text += f" Its averages use {_mbps(needs.averaging_up_mbps)} up and {_mbps(needs.averaging_down_mbps)} down."
    if needs.holders:
        text += (
            f" Together, the holders reserve {needs.holder_cores:,} cores and up to "
            f"{size(needs.holders * needs.holder_memory_gib * GIB)}."
        )
    text += f" A founder keeps up to {size(needs.disk_gb * 1e9)} on its disk, "
    text += f"and writes up to {size(needs.disk_gb_per_day * 1e9)} a day."
    return text


def _contributor(needs: ContributorNeeds) -> str:
    return (
        f"{_memory(needs.card_memory_gib, needs.main_memory_gib)}, and {size(needs.disk_gb * 1e9)} of disk. It "
        f"downloads {size(needs.state_gb * 1e9)} to begin, and then sends {size(needs.gb_up_per_day * 1e9)} and "
        f"receives {size(needs.gb_down_per_day * 1e9)} a day. It writes {size(needs.disk_gb_per_day * 1e9)} a day."
    )


def _improvements(changes: Sequence[Improvement]) -> str:
    first, *others = changes
    if first.gain < WORTH_NAMING:
        text = "Nothing that is up to the lab gains much."
        others = list(changes)
    else:
        text = f"With {first.change}, the loss is reached {first.gain:.2f} times as soon."
        if first.settings:
            text += f" Plan it with {first.settings}."
    if others:
        text += f" Other gains: {'; '.join(f'{one.change}, × {one.gain:.2f}' for one in others)}."
    return text

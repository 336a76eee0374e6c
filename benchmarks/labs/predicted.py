"""What the planner predicts for four labs, and how close a host's cut comes to it."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from actors.transport.emulation.shaping import OVERHEAD
from orchestrator.config.loading import given_keys, load
from orchestrator.planning.consortium import LabsOutlook, labs_outlook
from orchestrator.planning.lab_jobs import lab_jobs
from orchestrator.planning.layouts.forecasts import LayoutForecasts, RunLayout
from orchestrator.planning.offers import USABLE_MEMORY, Cut, Offer, chosen_cut
from orchestrator.planning.planner import make_plan
from orchestrator.planning.run_plan import RunPlan
from orchestrator.planning.text.sentences import best_settings

CASES = Path(__file__).parent / "cases"
LLAMA = [str(CASES / "run.yaml")]
DEEP = [*LLAMA, str(CASES / "deep.yaml")]
EXACT = ["averaging.interval=1", "averaging.bits=32"]
FOUR_BITS = ["codec.name=transform", "codec.ratio=4", "codec.rotate=true"]


def planned(configs: Sequence[str], participants: Path, settings: Sequence[str] = ()) -> RunPlan:
    """Return the plan with exact steps. Its settings are loaded as `train` would load them."""
    arguments = [*EXACT, *settings]
    plan = make_plan(load(configs, arguments), str(participants), 0, arguments, given_keys(configs, arguments))
    printed = best_settings(plan)
    load(configs, [*arguments, *printed.split()])
    best = plan.best
    sys.stderr.write(f"{best.tokens_per_s:,.0f} tokens/s, {best.token_factor:.2f} times the tokens: ")
    sys.stderr.write(f"{' '.join(settings)} {printed}\n")
    return plan


def cut_over_plan(configs: Sequence[str], plan: RunPlan) -> float:
    """Return the step of the host's cut for a plan's boxes over the plan's own, both by the plan's simulation."""
    offers = []
    for machine in plan.participants:
        assert machine.box is not None
        memory = int(USABLE_MEMORY * machine.memory)
        up_mbps = machine.connection.up * OVERHEAD * 8e-6
        offer = Offer(machine.name, machine.name, "NVIDIA GeForce RTX 4090", memory, machine.flops, up_mbps)
        offers.append(replace(offer, on_gpu=True, cards=machine.box.cards))
    uncut = replace(plan.config, layout=replace(plan.config.layout, stages=1, replicas=1))  # as a host's defaults are
    config, cut, _ = chosen_cut(uncut, offers, given_keys(configs, []))
    assert isinstance(cut, Cut)
    machines = []
    groups: list[list[int]] = [[] for _ in cut.layout.layers_per_stage]
    for number, machine in enumerate(plan.participants):
        assert machine.box is not None
        if machine.name in cut.stages:
            groups[cut.stages[machine.name]].append(number)
            machine = replace(machine, box=machine.box.keeping(cut.degrees[machine.name]))
        machines.append(machine)
    train = config.train
    layers = tuple(cut.layout.layers_per_stage)
    layout = RunLayout(layers, tuple(map(tuple, groups)), train.microbatch_size, train.num_microbatches)
    step_s = LayoutForecasts(config, machines).forecast(layout).forecast.seconds
    sys.stderr.write(
        f"The host cuts {list(layers)}: {step_s:.1f} s, and the plan {plan.best.forecast.seconds:.1f} s.\n"
    )
    return step_s / plan.best.forecast.seconds


def outlook_of(plan: RunPlan) -> LabsOutlook:
    """Return the first lines of a plan for several labs."""
    outlook = labs_outlook(plan)
    assert outlook is not None
    return outlook


def _gains(name: str, plan: RunPlan) -> dict[str, float]:
    outlook = outlook_of(plan)
    assert outlook.alone and outlook.gain and outlook.gain_same_run and outlook.queues and outlook.whole_replicas
    sys.stderr.write(f"Gain {outlook.gain:.2f} ({outlook.gain_same_run:.2f}) over: {outlook.alone.settings}\n")
    return {
        f"labs_gain_{name}": outlook.gain,
        f"labs_gain_{name}_same_run": outlook.gain_same_run,
        f"labs_gain_{name}_with_queues": outlook.queues.gain,
        f"labs_tokens_per_s_{name}": plan.best.tokens_per_s,
        f"labs_token_factor_{name}": plan.best.token_factor,
        f"labs_used_{name}": outlook.labs,
        f"whole_replicas_over_stages_{name}": outlook.whole_replicas.speed,
    }


def measure(folder: Path, _: argparse.Namespace) -> dict[str, float]:
    """Return the gains with the better of 8 and 4 bits, by the time to a loss, and the worst of the host's cuts."""
    figures: dict[str, float] = {}
    ratios = []
    for name, configs in (("10g", LLAMA), ("1g", DEEP)):
        participants = CASES / f"four_labs_{name}.yml"
        plans = [planned(configs, participants, codec) for codec in ([], FOUR_BITS)]
        best = min(plans, key=lambda plan: plan.best.cost_s())
        figures |= _gains(name, best)
        if name == "10g":
            jobs = lab_jobs(best)
            figures |= {"training_share_4h": jobs.training_share_4h, "notice_s": jobs.notice_s}
        ratios.append(cut_over_plan(configs, plans[0]))
    ratios.append(cut_over_plan(LLAMA, planned(LLAMA, CASES / "four_labs_1g.yml")))
    figures["cut_over_plan"] = max(ratios)
    return figures

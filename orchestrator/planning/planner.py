"""Predicts the speed of a run, and finds a good layout for its participants."""

from __future__ import annotations

import dataclasses
import math
import sys
from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from rich.console import Console

from orchestrator.config.custom_codec import with_custom_codec
from orchestrator.config.derived_defaults import with_default_codec
from orchestrator.config.given import from_argument
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.data.stored.shards import find_shards
from orchestrator.environment.output.console import PlainConsole
from orchestrator.environment.output.files import dump, plain
from orchestrator.planning.consortium import is_consortium, labs_outlook
from orchestrator.planning.figures import participant_figures
from orchestrator.planning.founders import founders_of
from orchestrator.planning.layouts.forecasts import PlannedLayout
from orchestrator.planning.layouts.stage_costs import StageCosts
from orchestrator.planning.limits import speed_limit
from orchestrator.planning.machines.participant import span_the_internet
from orchestrator.planning.machines.participants_file import read_participants, written_settings
from orchestrator.planning.machines.this_machine import measured_flops
from orchestrator.planning.offers import is_exact_pretraining
from orchestrator.planning.outlook import lab_outlook
from orchestrator.planning.plan_text import best_settings, export_note, notes, reason, render_plan
from orchestrator.planning.progress import Notify, shown_progress, silent
from orchestrator.planning.queue_gain import can_switch
from orchestrator.planning.run_plan import RunPlan, plan_run
from orchestrator.planning.unused_settings import unused_settings
from orchestrator.planning.worth.reached_loss import priced
from orchestrator.planning.worth.unpriced import unpriced_codecs, unpriced_settings
from sharding.codecs.formats import codec_method


def show_plan(
    config: RunConfig,
    participants: str,
    tokens: float,
    *,
    as_json: bool,
    console: Console,
    arguments: Sequence[str] = (),
    given: Collection[str] | None = None,
    fastest: bool = False,
) -> int:
    """Print the result of `make_plan`, as text or as JSON, and return the exit code. Raises ConfigError."""
    with shown_progress(PlainConsole(stderr=True)) as notify:
        plan = make_plan(config, participants, tokens, arguments, given, fastest=fastest, notify=notify)
        result = dump(plain(plan_json(plan, notify))) if as_json else render_plan(plan, notify)
    if as_json:
        sys.stdout.write(str(result))
    else:
        console.print(result)
    return 0


def make_plan(
    config: RunConfig,
    participants: str,
    tokens: float,
    arguments: Sequence[str] = (),
    given: Collection[str] | None = None,
    *,
    fastest: bool = False,
    notify: Notify = silent,
) -> RunPlan:
    """Return the plan of a run. Raises ConfigError.

    participants: path of a participants file; empty for the participants that the config starts.
    tokens: that the run should train; 0 for those of the config.
    arguments: `key=value` of the command line. The plan keeps the averaging, codec's ratio and degrees that they give.
    given, fastest, notify: see `plan_run`.
    """
    if not 0 <= tokens < math.inf:
        raise ConfigError(f"--tokens {tokens:g} must be a number above 0, such as 1e9.")
    if not config.model.vocab_size and (shards := find_shards(config.data.sources()[0][0].source)) is not None:
        config = replace(config, model=replace(config.model, vocab_size=shards.record.vocab_size))
        config = with_custom_codec(config)  # its parameters may depend on the vocabulary
    costs = StageCosts(config)
    speed = partial(costs.mean_flops_per_s, config.layout.stages)
    bf16 = config.local.compute_type(config.model.dtype, has_bf16=True) == "bf16"
    listed = read_participants(participants, speed, bf16=bf16) if participants else None
    kept = {key for argument in arguments for key in from_argument(argument)}
    profile = {}
    if listed and given is not None and "mesh.profile" not in {*kept, *given} and span_the_internet(listed):
        config = _over_the_internet(config, {*kept, *given})
        profile = {"mesh.profile": "wan"}
    in_bf16 = read_participants(participants, speed) if participants and not bf16 else None
    measured = partial(measured_flops, costs.model, config.train.seq_len)
    # A founding gives each stage at least the replicas that the labs have asked for.
    are_labs = listed is not None and is_consortium(config, listed) and is_exact_pretraining(config)
    replicas = config.layout.replicas if are_labs and "layout.replicas" in {*kept, *(given or ())} else 1
    if listed and are_labs and config.layout.majority_cuts and can_switch(config, listed):
        kept |= {"averaging.interval", "averaging.bits"}  # a founding with cuts refuses local steps
    plan = plan_run(
        config, listed, tokens, measured, kept, given, in_bf16, fastest=fastest, notify=notify, fewest_replicas=replicas
    )
    if not participants:
        return plan
    return replace(plan, ignored=list(unused_settings(plan, written_settings(participants))), assumed=profile)


def _over_the_internet(config: RunConfig, given: Collection[str]) -> RunConfig:
    """Return the config that the same settings give with `mesh.profile=wan`."""
    wan = replace(config, mesh=replace(config.mesh, profile="wan"))
    has_default_codec = with_default_codec(config, given).codec == config.codec
    return with_default_codec(wan, given) if has_default_codec else wan


def plan_json(plan: RunPlan, notify: Notify = silent) -> dict[str, Any]:
    """Return a plan as plain values."""
    founders = founders_of(plan)
    outlook = lab_outlook(plan, notify)
    labs = labs_outlook(plan, notify)
    return {
        "outlook": outlook and dataclasses.asdict(outlook),
        "labs": labs and dataclasses.asdict(labs),
        "export_needs_remote_code": any(export_note(plan)),
        "best": _layout(plan.best, plan),
        "reason": reason(plan),
        "settings": best_settings(plan),
        "notes": notes(plan),
        "founders": founders and dataclasses.asdict(founders),
        "gain_of_doubling": plan.gain_of_doubling(),
        "chat_tokens_per_s": plan.chat_tokens_per_s,
        "configured": _layout(plan.configured, plan) if plan.configured is not None else None,
        "single_machine": plan.single and dataclasses.asdict(plan.single),
        "whole_replicas": plan.whole and dataclasses.asdict(plan.whole),
        "layouts": [_layout(one, plan) for one in plan.layouts],
        "changes": [dataclasses.asdict(one) for one in plan.changes],
        "participants": [dataclasses.asdict(one) for one in participant_figures(plan.best, plan)],
    }


def _layout(planned: PlannedLayout, plan: RunPlan) -> dict[str, Any]:
    layout = planned.layout
    forecast = planned.forecast
    config = plan.config_of(planned)
    has_worth = not config.model.is_pretrained and not unpriced_codecs(config, layout.stages)
    return {
        "stages": layout.stages,
        "replicas": layout.replicas,
        "replicas_per_stage": [len(group) for group in layout.groups],
        "layers_per_stage": layout.layers,
        "num_microbatches": layout.num_microbatches,
        "microbatch_size": layout.microbatch_size,
        "averaging_interval": config.averaging.interval,
        "averaging_bits": config.averaging.bits,
        "codec_ratio": config.codec.ratio if codec_method(config.codec.name).has_ratio else None,
        "step_s": forecast.seconds,
        "pipeline_s": forecast.pipeline.seconds,
        "averaging_s": forecast.averaging_s,
        "agreement_s": forecast.agreement_s,
        "tokens_per_s": planned.tokens_per_s,
        "days": plan.seconds(planned) / 86_400,
        "goodput": planned.goodput,
        "worth": priced(config).prices.worth(config, layout.stages) if has_worth else None,
        "not_priced": unpriced_settings(config, layout.stages),
        "token_factor": planned.token_factor,
        "days_to_loss": plan.seconds_to_loss(planned) / 86_400,
        "limit": dataclasses.asdict(speed_limit(planned)),
    }

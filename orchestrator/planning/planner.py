"""Predicts the speed of a run, and finds a good layout for its participants."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from functools import partial

from orchestrator.config.custom_codec import with_custom_codec
from orchestrator.config.derived_defaults import with_default_codec
from orchestrator.config.given import from_argument
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.data.stored.shards import find_shards
from orchestrator.planning.consortium import is_consortium
from orchestrator.planning.layouts.open_forecasts import is_planned_as_open
from orchestrator.planning.layouts.stage_costs import StageCosts
from orchestrator.planning.machines.participant import span_the_internet
from orchestrator.planning.machines.participants_file import CONNECTION, read_participants, written_settings
from orchestrator.planning.machines.this_machine import measured_flops
from orchestrator.planning.offers import is_exact_pretraining
from orchestrator.planning.progress import Notify, silent
from orchestrator.planning.queue_gain import can_switch
from orchestrator.planning.run_plan import RunPlan, plan_run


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
    is_club = listed is not None and is_consortium(config, listed)
    if is_club and given is not None and "serve.after_training" not in {*kept, *given}:  # as a founding by files does
        config = replace(config, serve=replace(config.serve, after_training=False))
    if is_club and config.layout.majority_cuts and given is not None and "layout.replicas" not in {*kept, *given}:
        config = replace(config, layout=replace(config.layout, replicas=1))  # the default of `tessera host`
    if listed and is_club and config.layout.majority_cuts and can_switch(config, listed):
        kept |= {"averaging.interval", "averaging.bits"}  # a founding with cuts refuses local steps
    plan = plan_run(
        config, listed, tokens, measured, kept, given, in_bf16, fastest=fastest, notify=notify, fewest_replicas=replicas
    )
    if not participants:
        return plan
    return replace(plan, ignored=list(_unused_settings(plan, written_settings(participants))), assumed=profile)


def _over_the_internet(config: RunConfig, given: Collection[str]) -> RunConfig:
    """Return the config that the same settings give with `mesh.profile=wan`."""
    wan = replace(config, mesh=replace(config.mesh, profile="wan"))
    has_default_codec = with_default_codec(config, given).codec == config.codec
    return with_default_codec(wan, given) if has_default_codec else wan


def _unused_settings(plan: RunPlan, written: Collection[str]) -> Iterator[str]:
    """Yield a sentence for each reason why a plan ignores some of the `written` keys."""
    machines = plan.participants
    is_open = is_planned_as_open(plan.chosen, machines)
    sites = {machine.site for machine in machines if machine.site}
    in_lab = sum(machine.lab is not None for machine in machines)
    network = ("network_mbps", "network_round_trip_ms")
    reasons: list[tuple[tuple[str, ...], str]] = []
    if not is_open:
        reasons.append((("stay_hours",), "only in an open run with a lab or with flowing rounds"))
    if not is_consortium(plan.config, machines):
        reasons.append((("time_share",), "only in a closed run of several sites"))
    if not is_open and (in_lab == len(machines) or len(sites) == 1):
        reasons.append(((*CONNECTION, "relayed"), "only for machines outside the lab"))
    if not is_open and 0 < in_lab < len(machines):
        reasons.append((network[1:], "only in an open run, or in the section `sites`"))
    if is_open and sites:
        reasons.append(((*network, "relayed"), "only in a closed run; an open one needs the section `lab`"))
    for keys, reason in reasons:
        if unused := [key for key in keys if key in written]:
            verb = "counts" if len(unused) == 1 else "count"
            yield f"The plan ignores {' and '.join(unused)} of the participants file, which {verb} {reason}."

"""The fields of `tessera plan --json` and of `tessera.plan`."""

from __future__ import annotations

import dataclasses
from typing import Any

from orchestrator.planning.consortium import labs_outlook
from orchestrator.planning.figures import participant_figures
from orchestrator.planning.founders import founders_of
from orchestrator.planning.layouts.forecasts import PlannedLayout
from orchestrator.planning.limits import speed_limit
from orchestrator.planning.outlook import lab_outlook
from orchestrator.planning.progress import Notify, silent
from orchestrator.planning.run_plan import RunPlan
from orchestrator.planning.text.sentences import best_settings, export_note, notes, reason
from orchestrator.planning.worth.reached_loss import priced, unpriced_codecs, unpriced_settings
from sharding.codecs.formats import codec_method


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

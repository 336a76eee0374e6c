"""Formats the predicted speed-up of multi-lab training for `tessera plan`."""

from __future__ import annotations

from collections.abc import Iterator

from orchestrator.planning.consortium import LabsOutlook, Queues, WholeReplicas, labs_outlook
from orchestrator.planning.lab_alone import LabAlone
from orchestrator.planning.lab_jobs import LabJobs
from orchestrator.planning.layouts.site_placement import sites_of
from orchestrator.planning.layouts.state_times import DISK_BYTES_PER_S
from orchestrator.planning.limits import LimitKind, speed_limit
from orchestrator.planning.machines.participant import USUAL_TIME_SHARE
from orchestrator.planning.presences import JOB_HOURS
from orchestrator.planning.queue_gain import Switching, can_switch, lack_for_cuts
from orchestrator.planning.run_plan import RunPlan
from orchestrator.planning.text.open_run import days_text
from orchestrator.planning.worth.unpriced import not_priced_sentence, unpriced_settings
from orchestrator.telemetry.format.text import count, duration, share, size

WORTH_TELLING = 1.02
"""Two figures that differ by less than this are the same to a plan."""
_WORTH_A_CLUB = 1.5
"""Below this gain, the plan says that the cards of several labs are poorly used."""
_MOSTLY = 0.6
_UNEQUAL = 1.9


def labs_rows(plan: RunPlan, outlook: LabsOutlook) -> Iterator[tuple[str, str]]:
    """Yield the label and the text of each line with which the plan of several labs begins."""
    queues = outlook.queues
    if queues is None or queues.is_assumed:
        yield "Gain", _gain(outlook)
        if queues is not None:
            yield "With queues", _queues(plan, queues)
    else:
        yield "Gain", _queues(plan, queues)
        yield "Without queues", _gain(outlook)
    if plan.config.layout.majority_cuts:
        yield "Cuts", _cuts(plan, outlook.switching)
    yield "Together", _together(plan, outlook)
    if outlook.jobs is not None:
        yield "Jobs", _jobs(outlook.jobs)
    if outlook.alone is not None:
        yield "One lab", _alone(outlook.alone)
    yield "Whole replicas", _whole_replicas(outlook.whole_replicas)


def gain_lines(plan: RunPlan) -> Iterator[str]:
    """Yield what labs gain by a plan, for their founding. It searches the alternatives for seconds."""
    if (outlook := labs_outlook(plan)) is not None:
        for label, text in labs_rows(plan, outlook):
            if label in ("Gain", "With queues", "Without queues", "Together", "Jobs"):
                yield f"{label}: {text}"


def labs_settings(outlook: LabsOutlook) -> Iterator[str]:
    """Yield the settings of the alternatives."""
    if outlook.alone is not None:
        yield f"The lab alone: {outlook.alone.settings}"
    if outlook.whole_replicas is not None:
        yield f"Whole replicas: {outlook.whole_replicas.settings}"


def _gain(outlook: LabsOutlook) -> str:
    if outlook.gain is None:
        return "No lab can train this model alone, even with offload."
    text = f"{outlook.gain:.2f} times as fast as the best lab alone, to the same loss."
    if outlook.gain_same_run is not None and outlook.gain_same_run >= WORTH_TELLING * outlook.gain:
        text += f" If that lab had to keep this model and this batch, it would be {outlook.gain_same_run:.2f}."
    if outlook.gain < 1:
        text += " Training together does not pay."
    return text


def _together(plan: RunPlan, outlook: LabsOutlook) -> str:
    best = plan.best
    cut = outlook.switching.first_cut if outlook.switching else None
    tokens_per_s = best.tokens / cut.step_s if cut else best.tokens_per_s
    token_factor = (cut or best).token_factor
    text = (
        f"{days_text(outlook.days)} for {count(plan.tokens)} tokens, with {outlook.labs} of the labs at "
        f"{count(tokens_per_s)} tokens/s."
    )
    if cut:
        text += f" That is their fastest cut, which is {cut.speed:.2f} times as fast as the best layout without cuts."
    if unpriced := unpriced_settings(plan.chosen, best.layout.stages):
        text += f" {not_priced_sentence(unpriced)}"
    elif token_factor >= WORTH_TELLING:
        text += f" Its loss penalty costs {token_factor:.2f} times the tokens, which the gain includes."
    return text


def _queues(plan: RunPlan, queues: Queues) -> str:
    left = f"leave {share(queues.overlap)} of the speed"
    if queues.is_assumed:
        text = (
            f"If each lab has its GPUs {share(USUAL_TIME_SHARE)} of the time (a site's time_share), independent "
            f"queues {left}, and a gain of {queues.gain:.2f}."
        )
    else:
        text = (
            f"{queues.gain:.2f} times as fast as the best lab alone, to the same loss, with the sites' shares of time. "
            f"Independent queues {left}."
        )
    if queues.gain < _WORTH_A_CLUB:
        verdict = "does not pay" if queues.gain < 1 else "hardly pays"
        reasons = " and ".join(_reasons(plan, queues))
        text += f" That {verdict}{', because ' if reasons else ''}{reasons}."
    return f"{text} If the labs reserve the same hours, the gain is {queues.gain_if_aligned:.2f}."


def _reasons(plan: RunPlan, queues: Queues) -> Iterator[str]:
    """Yield why labs with queues gain little."""
    if queues.switching is not None:
        if queues.switching.training_share < _MOSTLY:
            yield f"enough labs have their GPUs for only {share(queues.switching.training_share)} of the time"
        if queues.switching.needed_limit is not None:
            yield "layout.max_model_share leaves some majorities without a cut"
    elif queues.overlap < _MOSTLY:
        has_choice = not plan.config.layout.majority_cuts and can_switch(plan.chosen, plan.participants)
        yield "the run waits for absent labs" + " (see layout.majority_cuts)" * has_choice
    if queues.overlap < _MOSTLY and (max_idle_s := plan.config.mesh.max_idle_s):
        yield f"a job that has waited for {duration(max_idle_s)} goes back into its queue (mesh.max_idle_s)"
    cuts_wait = queues.switching is not None and 2 * queues.switching.line_share > queues.switching.training_share
    if cuts_wait or speed_limit(plan.best).kind is LimitKind.LINK:
        yield "the bandwidth is too low for these GPUs"
    speeds = [sum(plan.participants[number].flops for number in site) for site in sites_of(plan.participants)]
    if max(speeds) >= _UNEQUAL * min(speeds):
        yield f"the GPUs of one lab are {max(speeds) / min(speeds):.1f} times as fast as those of another"


def _cuts(plan: RunPlan, switching: Switching | None) -> str:
    if switching is None:
        return (
            f"The gain does not count layout.majority_cuts, which needs {lack_for_cuts(plan)}. Otherwise found the "
            "club with layout.majority_cuts=false."
        )
    if not switching.cuts:
        return " ".join(switching.shares)
    cuts = f"one of {switching.cuts} cuts" if switching.cuts > 1 else "the only cut"
    return (
        f"The labs that have GPUs train, if they are a majority and {cuts} fits them. That "
        f"holds for {share(switching.training_share)} of the time. A change of the cut takes "
        f"{duration(switching.switch_s)}, and jobs are assumed to last {JOB_HOURS} hours. {' '.join(switching.shares)}"
    )


def _jobs(jobs: LabJobs) -> str:
    return (
        f"Ask each Slurm for a notice of at least {jobs.notice_s} s, before the time limit (--signal) and before a "
        f"preemption (GraceTime). A stage has up to {size(jobs.state_bytes)}, whose snapshot takes "
        f"{duration(jobs.save_s)} if its lab's disk writes {size(DISK_BYTES_PER_S)}/s. A start takes "
        f"{duration(jobs.start_s)}. So common jobs of 4 hours train for {share(jobs.training_share_4h)} of their time, "
        f"and those of a day for {share(jobs.training_share_24h)}."
    )


def _alone(alone: LabAlone) -> str:
    text = (
        f"{days_text(alone.days)}, with {count(alone.parameters)} parameters and {count(alone.tokens)} tokens, "
        f"{count(alone.batch)} a step, at {count(alone.tokens_per_s)} tokens/s."
    )
    if alone.machines > 1:
        text += f" Its GPUs form {alone.machines} participants."
    if alone.offloading_bytes:
        text += f" It offloads, and needs {size(alone.offloading_bytes)} of main memory."
    return text


def _whole_replicas(whole: WholeReplicas | None) -> str:
    if whole is None:
        return "Fewer than two of these machines can hold the whole model, so they cannot average as in DiLoCo."
    averages = "after every step" if whole.interval == 1 else f"every {whole.interval} steps as in DiLoCo"
    verdict = "Faster" if whole.speed > 1 else "Slower"
    text = (
        f"{verdict}: {whole.speed:.2f} times as fast as the stages, and {whole.speed_with_queues:.2f} with independent "
        f"queues. Each of {whole.machines} machines would hold the whole model, and they would average {averages}, in "
        f"{whole.bits} bits. That trains {count(whole.tokens_per_s)} tokens/s"
    )
    text += f", and needs {whole.token_factor:.2f} times the tokens." if whole.token_factor > 1 else "."
    if whole.faster_below_mbps is not None:
        text += f" It is faster with a bandwidth below about {whole.faster_below_mbps:,.0f} Mbit/s."
    return text

"""What labs with independent queues gain, by a replay of their jobs, beside what the plan says."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean

import yaml

from benchmarks.labs.predicted import CASES, LLAMA, outlook_of, planned
from benchmarks.labs.replay import Outcome, Replay
from benchmarks.labs.schedulers import DrawnQueue, Scheduler, TracedQueue, read_trace, uneven_month
from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.environment.installation.run_configs import RUN_CONFIGS
from orchestrator.planning.figures import DAY_S
from orchestrator.planning.lab_jobs import SHIPPED_NOTICE_S
from orchestrator.planning.majority_cuts import MajorityCuts
from orchestrator.planning.presences import JOB_HOURS
from orchestrator.planning.queue_gain import hand_over_notice_s, planned_cuts
from orchestrator.planning.run_plan import RunPlan

TIME_SHARE = 0.7
KILLED_SHARE = 0.1
DAYS = 720
"""About a thousand jobs of each lab. The gain then scatters by about 0.04."""
MONTHS = 24
"""The drawn months with uneven stays. The rules were tuned on others, whose seeds begin at 100."""
CENTRES = {
    "centres": (RUN_CONFIGS / "centres.yaml", RUN_CONFIGS / "centres.participants.yml"),
    "h100_100g": (RUN_CONFIGS / "labs.yaml", CASES / "h100_100g.participants.yml"),
}
"""The config and the participants file of each case with H100s."""


@dataclass(frozen=True)
class Club:
    """Labs with the plan's cuts."""

    config: RunConfig
    cuts: MajorityCuts
    alone_s: float
    """The time in which the best lab alone learns as much as the labs do in a step."""
    planned_gain: float
    notice_s: float

    @staticmethod
    def of(folder: Path, labs: int, gpu: str = "rtx-4090") -> Club:
        """Plan the labs of `four_labs_10g.yml`, with the idle limit and the checkpoints of the shipped config."""
        (box,) = yaml.safe_load((CASES / "four_labs_10g.yml").read_text())
        participants = folder / "labs.yml"
        participants.write_text(yaml.safe_dump([box | {"count": labs, "gpu": gpu}]))
        shipped = load(str(RUN_CONFIGS / "labs.yaml"))
        settings = [
            f"mesh.idle_limit_s={shipped.mesh.idle_limit_s}",
            f"checkpoint.interval={shipped.checkpoint.interval}",
        ]
        settings += ["layout.majority_cuts=true", "layout.max_model_share=0.52", "serve.after_training=false"]
        return Club.of_plan(planned(LLAMA, participants, settings))

    @staticmethod
    def of_centres(name: str) -> Club:
        """Plan one of `CENTRES`."""
        config, participants = CENTRES[name]
        return Club.of_plan(planned([str(config)], participants))

    @staticmethod
    def of_plan(plan: RunPlan) -> Club:
        """Take the cuts of a plan with several labs."""
        outlook = outlook_of(plan)
        assert outlook.alone and outlook.queues and outlook.queues.switching
        alone_s = outlook.alone.days * DAY_S / (plan.tokens / plan.best.tokens)
        cuts = planned_cuts(plan)
        return Club(plan.chosen, cuts, alone_s, outlook.queues.gain, hand_over_notice_s(cuts))

    @property
    def reserved_gain(self) -> float:
        """The gain of the first cut, if all labs have their cards at the same hours."""
        return self.alone_s / self.cuts.cuts[0].cost_s

    def with_max_idle(self, seconds: float) -> Club:
        """Return these labs at centres with another limit on idling."""
        return replace(self, config=replace(self.config, mesh=replace(self.config.mesh, max_idle_s=seconds)))

    def with_switch_times(self, factor: float) -> Club:
        """Return these labs if saves, fetches and starts took this many times as long, with a notice to match."""
        scaled = (
            replace(cut, save_s=factor * cut.save_s, fetch_s=factor * cut.fetch_s, start_s=factor * cut.start_s)
            for cut in self.cuts.cuts
        )
        cuts = replace(self.cuts, cuts=tuple(scaled))
        return replace(self, cuts=cuts, notice_s=hand_over_notice_s(cuts))

    def replayed(self, queues: Mapping[str, Scheduler], seconds: float, best_share: float) -> tuple[float, Outcome]:
        """Return the gain over a lab that has its cards for `best_share` of the time, and loses none of it."""
        outcome = Replay(self.config, self.cuts, queues, self.notice_s).play(seconds)
        gain = outcome.learned * self.alone_s / (seconds * best_share)
        sys.stderr.write(
            f"Gain {gain:.2f}, with {len(outcome.switches_s):,} switches, {outcome.requeues:,} idle requeues, "
            f"{outcome.holds:,} holds and {outcome.lost_steps:,} lost steps in {seconds / DAY_S:,.0f} days. "
            f"Too few labs had GPUs for {100 * outcome.stalled_s / seconds:.0f} % of the time.\n"
        )
        return gain, outcome

    def with_drawn_queues(self, days: float = DAYS, killed_share: float = 0.0) -> tuple[float, Outcome]:
        """Return the same for independent queues."""
        queues = {lab: DrawnQueue(lab, TIME_SHARE, 3600 * JOB_HOURS, killed_share) for lab in self.cuts.shares}
        return self.replayed(queues, days * DAY_S, TIME_SHARE)

    def with_returning_nodes(self) -> tuple[float, Outcome]:
        """Return the same if an idle requeue costs no new wait, since the job gets the rest of its 12 hours back."""
        queues = {}
        for lab in self.cuts.shares:
            drawn = DrawnQueue(lab, TIME_SHARE, 3600 * JOB_HOURS)
            jobs = [drawn.submit(0.0)]
            while jobs[-1].end < DAYS * DAY_S:
                jobs.append(drawn.submit(jobs[-1].end))
            queues[lab] = TracedQueue([(job.start, job.end) for job in jobs], self.notice_s)
        return self.replayed(queues, DAYS * DAY_S, TIME_SHARE)

    def with_trace(self, trace: Mapping[str, Sequence[tuple[float, float]]]) -> tuple[float, Outcome]:
        """Return the same for the first labs of a trace. The lab alone is the one that has its cards longest."""
        periods = dict(zip(self.cuts.shares, trace.values(), strict=False))
        seconds = max(own[-1][1] for own in periods.values())
        best_share = max(sum(end - start for start, end in own) for own in periods.values()) / seconds
        queues = {lab: TracedQueue(own, self.notice_s) for lab, own in periods.items()}
        gain, outcome = self.replayed(queues, seconds, best_share)
        if not outcome.learned:
            host = next(iter(trace))
            sys.stderr.write(
                f"Nothing was trained. The first step needs a majority with the host, {host!r}, at once.\n"
            )
        return gain, outcome


def _figures(gain: float, outcome: Outcome) -> dict[str, float]:
    return {
        "labs_gain_queues": gain,
        "steps_lost_with_notice": outcome.lost_steps,
        "switch_minutes": fmean(outcome.switches_s or [0.0]) / 60,
        "training_share_of_jobs": outcome.training_s / max(1.0, outcome.allocated_s),
    }


def lab_lines(trace: Mapping[str, Sequence[tuple[float, float]]]) -> Iterator[str]:
    """Yield how much of the replayed time each lab has its cards. A misspelt name shows here."""
    used = list(trace.values())[: 6 if len(trace) >= 6 else 4]
    seconds = max(own[-1][1] for own in used) - min(own[0][0] for own in used)
    for number, (lab, own) in enumerate(trace.items()):
        jobs = f"Lab {lab!r}: {len(own):,} {'job' if len(own) == 1 else 'jobs'}"
        if number >= len(used):
            yield f"{jobs}, left out."
            continue
        share = sum(end - start for start, end in own) / seconds
        yield f"{jobs}, for {100 * share:.0f} % of the time{', only among six labs' if number >= 4 else ''}."


def _traced(folder: Path, path: Path) -> dict[str, float]:
    trace = {lab: own for lab, own in read_trace(path).items() if any(end > start for start, end in own)}
    if len(trace) < 4:
        raise ConfigError(f"The trace {path} needs the jobs of four labs or more, and has {len(trace)}.")
    sys.stderr.writelines(f"{line}\n" for line in lab_lines(trace))
    figures = _figures(*Club.of(folder, 4).with_trace(trace))
    if len(trace) >= 6:
        figures["six_labs_gain_queues"], _ = Club.of(folder, 6).with_trace(trace)
    return figures


def measure(folder: Path, options: argparse.Namespace) -> dict[str, float]:
    """Return the figures of drawn queues, or those of `--trace`."""
    if options.trace is not None:
        try:
            return _traced(folder, options.trace)
        except ConfigError as error:
            raise SystemExit(str(error)) from None
    four = Club.of(folder, 4)
    gain, outcome = four.with_drawn_queues()
    figures = _figures(gain, outcome)
    figures["labs_gain_queues_planned"] = four.planned_gain
    figures["queues_plan_error"] = abs(four.planned_gain / gain - 1)
    figures["labs_gain_reserved"] = four.reserved_gain
    figures["labs_gain_queues_no_max_idle"], _ = four.with_max_idle(0.0).with_drawn_queues()
    figures["labs_gain_queues_idle_4h"], _ = four.with_max_idle(4 * 3600.0).with_drawn_queues()
    figures["labs_gain_queues_nodes_return"], _ = four.with_returning_nodes()
    figures["labs_gain_uneven_months"] = fmean(four.with_trace(uneven_month(seed))[0] for seed in range(MONTHS))
    one_cut = replace(four, cuts=replace(four.cuts, cuts=four.cuts.cuts[:1]))
    figures["labs_gain_queues_one_cut"], _ = one_cut.with_drawn_queues()
    figures["labs_gain_queues_killed"], _ = four.with_drawn_queues(killed_share=KILLED_SHARE)
    figures["labs_gain_queues_short_notice"], _ = replace(four, notice_s=SHIPPED_NOTICE_S).with_drawn_queues()
    figures["labs_gain_queues_free_switch"], _ = four.with_switch_times(0).with_drawn_queues()
    others = {f"{name}_gain_queues": Club.of_centres(name) for name in CENTRES}
    for name, club in others.items():
        figures[f"{name}_no_max_idle"], _ = club.with_max_idle(0.0).with_drawn_queues()
    # As if a centre's four nodes shared one disk. This also slows the link and the start, but no regular save.
    figures["centres_gain_queues_one_disk"], _ = others["centres_gain_queues"].with_switch_times(4).with_drawn_queues()
    others["six_labs_gain_queues"] = Club.of(folder, 6)
    others["three_labs_gain_queues"] = Club.of(folder, 3)
    others["labs_gain_queues_h100"] = Club.of(folder, 4, "h100")
    for name, club in others.items():
        figures[name], outcome = club.with_drawn_queues()
        figures[f"{name}_planned"] = club.planned_gain
        figures[name.replace("queues", "reserved")] = club.reserved_gain
        figures["steps_lost_with_notice"] += outcome.lost_steps
    return figures

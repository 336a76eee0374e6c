"""The figures, the table and the plot of the finished trainings. Only trainings with the same seed are compared."""

from __future__ import annotations

from collections.abc import Iterable
from statistics import fmean

import numpy as np
from rich.table import Table

from benchmarks.averaging.picture import draw_curves
from benchmarks.averaging.study import Curve, over_home_links, time_ratio
from benchmarks.codecs.picture import COLOURS
from benchmarks.quality.arms import ALONE, EXACT, FROZEN, HOME, MAIN, Arm, Size
from benchmarks.quality.study import Trainings
from benchmarks.wan.wan_run import COMMON, SHAPED
from orchestrator.config.loading import load


class Results:
    """Compares the trainings of a study. Those whose seed has no reference yet are left out."""

    def __init__(self, size: Size, trainings: Trainings) -> None:
        self._size = size
        self._trainings = trainings
        self.arms = [arm for arm in trainings if self._seeds(arm, EXACT)]

    def figures(self) -> dict[str, float]:
        """Return the figures for which there are trainings, as means over the seeds."""
        found = {}
        for arm in self.arms[1:]:
            found[f"{arm.name.replace('-', '_')}_loss_excess"] = self._mean_excess(arm)[-1][1]
        if HOME in self.arms:
            found["home_gap_growth"] = self._gap_growth(HOME)
            times = {one: self._time_ratio(HOME, one) for one in (EXACT, ALONE) if self._seeds(HOME, one)}
            found |= {f"home_time_to_loss_vs_{one.name}": ratio for one, ratio in times.items()}
            if ALONE in times:
                found["home_time_to_loss"] = max(times.values())
        config = load(None, HOME.settings(self._size, 0))
        full = sum(len(one) for one in config.rounds.starting_at(0) if len(one) == config.averaging.interval)
        seconds = sum(one.seconds for seeds in self._trainings.values() for one in seeds.values())
        return found | {
            "tokens_in_full_rounds": full / self._size.steps,
            "trainings_missing": sum(len(self._size.seeds) - len(self._seeds(arm)) for arm in MAIN),
            "core_minutes": seconds / 60,
        }

    def table(self) -> Table:
        """Return a row for each training."""
        table = Table("training", "seed", "loss", "above exact", "halfway", "hours at home", title=self._size.name)
        for arm in self.arms:
            for seed in self._seeds(arm, EXACT):
                excess = self._excess(arm, seed)
                seconds, loss = self._timed(arm, seed)[-1]
                gaps = f"{excess[-1][1]:.2%}", f"{_at(excess, self._size.steps / 2):.2%}"
                table.add_row(arm.name, str(seed), f"{loss:.4f}", *gaps, f"{seconds / 3600:.2f}")
        return table

    def plot(self) -> str:
        """Return an SVG of the means over the seeds. Controls have dashed lines."""
        shown = [arm for arm in self.arms if arm in MAIN]
        excess = {arm.name: self._mean_excess(arm) for arm in shown[1:]}
        timed = [arm for arm in shown if arm != FROZEN]
        times = {arm.name: _mean(self._timed(arm, seed) for seed in self._seeds(*timed)) for arm in timed}
        styles = {arm.name: (COLOURS[MAIN.index(arm)], "none" if arm == HOME else "5 3") for arm in shown}
        return draw_curves(excess, times, styles)

    def _seeds(self, *arms: Arm) -> list[int]:
        return [seed for seed in self._size.seeds if all(seed in self._trainings.get(arm, {}) for arm in arms)]

    def _losses(self, arm: Arm, seed: int) -> list[tuple[int, float]]:
        step_tokens = self._size.sequences * self._size.seq_len
        return [(tokens // step_tokens, loss) for tokens, loss in self._trainings[arm][seed].losses]

    def _excess(self, arm: Arm, seed: int) -> Curve:
        return [(step, loss / _at(self._losses(EXACT, seed), step) - 1) for step, loss in self._losses(arm, seed)]

    def _mean_excess(self, arm: Arm) -> Curve:
        return _mean(self._excess(arm, seed) for seed in self._seeds(arm, EXACT))

    def _gap_growth(self, arm: Arm) -> float:
        """Return the excess at the end, minus that after half of the steps."""
        excess = self._mean_excess(arm)
        return excess[-1][1] - _at(excess, self._size.steps / 2)

    def _timed(self, arm: Arm, seed: int) -> Curve:
        """Return the losses over the time that `scripts/bench wan`'s run would need with the arm's codec and rounds."""
        settings = [*COMMON, *SHAPED, *arm.mesh_settings(), f"train.steps={self._size.steps}"]
        if "codec.name=dense" in settings:
            settings.append("codec.dtype=bf16")  # nobody would send fp32 over such links
        config = load(None, settings)
        return over_home_links(config, config.rounds, self._losses(arm, seed))

    def _time_ratio(self, arm: Arm, control: Arm) -> float:
        seeds = self._seeds(arm, control)
        return fmean(time_ratio(self._timed(arm, seed), self._timed(control, seed)) for seed in seeds)


def _at(curve: Iterable[tuple[float, float]], step: float) -> float:
    steps, values = zip(*curve, strict=True)
    return float(np.interp(step, steps, values))


def _mean(curves: Iterable[Curve]) -> Curve:
    return [(same[0][0], fmean(value for _, value in same)) for same in zip(*curves, strict=True)]

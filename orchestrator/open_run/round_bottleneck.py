"""Names the cards, or the link and its direction, that have bounded a flowing round.

Its work and its average follow each other, so each has a bound of its own. No founder can measure the link that its
site shares. That link is named if tensors were on their way at founders while no stage, or no home, was busy.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from statistics import fmean

from actors.interface.status import MeshStatus
from actors.steps.consensus.commit_record import CommitRecord, StepProfile
from orchestrator.telemetry.profile.bottleneck import CLEAR, MIN_LOAD, Bottleneck, Limit

MAX_NAMED = 3


def round_bottleneck(status: MeshStatus) -> Bottleneck | None:
    """Return what has bounded the longer phase of the newest round, with a sentence on both phases.

    None if the round has not measured its links, or if nothing was busy in that phase.
    """
    record = status.latest
    if record is None or not any(profile.sending or profile.receiving for profile in record.profiles.values()):
        return None
    work = status.round_work or {name: len(indices) for name, indices in record.work.items()}
    work = {name: count for name, count in work.items() if count and record.throughput.get(name)}
    if not (work and record.tokens and 0 < record.work_seconds < record.seconds):
        return None
    measured = _Round(record, work, {machine.name for machine in status.contributors})
    work_share = record.work_seconds / record.seconds
    phases = [(work_share, "work", measured.of_work()), (1 - work_share, "average", measured.of_average())]
    phases.sort(key=lambda phase: phase[0], reverse=True)
    if (longer := phases[0][2]) is None:
        return None
    sentences = [
        f"{found.sentence}, busy {found.share * 100:.0f} % of the {phase}, which takes {share * 100:.0f} % of a round"
        for share, phase, found in phases
        if found is not None
    ]
    return replace(longer, sentence=f"Bottleneck: {'. Next: '.join(sentences)}")


@dataclass(frozen=True)
class _Round:
    """The bottlenecks that it returns have only a name as their sentence."""

    record: CommitRecord
    """The record of the whole round, or of its last step."""
    work: dict[str, int]
    homes: Collection[str]

    @property
    def _steps(self) -> int:
        """The steps of the round for each one that the record's sums cover."""
        first, end = self.record.round or (0, 1)
        return end - first

    def of_work(self) -> Bottleneck | None:
        """Return what has bounded the passes."""
        seconds = self._steps * self.record.work_seconds
        stages: defaultdict[int, list[str]] = defaultdict(list)
        for name in sorted(self.work):
            stages[self.record.stages[name]].append(name)
        tokens = self._steps * self.record.tokens * len(stages) / sum(self.work.values())
        loads = {name: count * tokens / self.record.throughput[name] / seconds for name, count in self.work.items()}
        for name, profile in self.record.profiles.items():
            if name in loads and name in self.homes and _slower(profile)[1] is Limit.DOWNLINK:
                loads[name] = max(loads[name], profile.receiving / (self._steps * self.record.seconds))
        stage = max(stages, key=lambda stage: self._mean(stages[stage], loads))
        names = stages[stage]
        load = min(1.0, self._mean(names, loads))
        site = self._site_link([name for name in self.work if name not in self.homes], seconds)
        if load < MIN_LOAD or (site is not None and load < CLEAR * site.share):
            return site
        profiles = {name: self.record.profiles[name] for name in names if name in self.record.profiles}
        linked = [name for name, profile in profiles.items() if profile.busy / seconds < CLEAR * loads[name]]
        if 2 * sum(self.work[name] for name in linked) <= sum(self.work[name] for name in profiles):
            return Bottleneck(Limit.SHARDS, tuple(names), stage, load, f"the GPUs of stage {stage} ({_some(names)})")
        homes = [name for name in linked if name in self.homes]
        if not homes:
            return site
        receivers = [name for name in homes if _slower(profiles[name])[1] is Limit.DOWNLINK]
        if 2 * len(receivers) > len(homes):
            found = self._home_links(Limit.DOWNLINK, receivers, load)
        else:
            found = self._home_links(Limit.UPLINK, [name for name in homes if name not in receivers], load)
        if site is not None and len(stages) == 2:  # these homes pass only to the lab, so either end may be slow
            return replace(found, limit=Limit.LINK, sentence=f"{found.sentence} or {site.sentence}")
        return found

    def of_average(self) -> Bottleneck | None:
        """Return what has bounded the average. Each home sends and receives a part, and all together twice that."""
        record = self.record
        seconds = self._steps * (record.seconds - record.work_seconds)
        part_bytes = self._steps * record.averaging_bytes / len(self.work) / 2
        links = {
            name: _slower(profile)
            for name, profile in record.profiles.items()
            if name in self.homes and name in self.work
        }
        if links:
            slowest = min(links, key=links.__getitem__)
            rate, direction = links[slowest]
            together = fmean(rate for rate, _ in links.values()) / 2
            load = min(1.0, part_bytes / min(rate, together) / seconds)
            if load >= MIN_LOAD and rate <= together:
                return self._home_links(direction, [slowest], load)
            if load >= CLEAR:
                return self._home_links(direction, sorted(name for name in links if links[name][1] is direction), load)
        return self._site_link([name for name in record.profiles if name not in {*self.homes, *self.work}], seconds)

    def _mean(self, names: Sequence[str], loads: dict[str, float]) -> float:
        """Weigh by work, since the leader spares some replicas."""
        return fmean([loads[name] for name in names], [self.work[name] for name in names])

    def _site_link(self, founders: Sequence[str], seconds: float) -> Bottleneck | None:
        profiles = {name: self.record.profiles[name] for name in founders if name in self.record.profiles}
        uses = [(profile.sending, Limit.UPLINK, name) for name, profile in profiles.items()]
        uses += [(profile.receiving, Limit.DOWNLINK, name) for name, profile in profiles.items()]
        if not uses or self.work.keys().isdisjoint(self.homes):
            return None
        busy_s, direction, name = max(uses)
        if busy_s < MIN_LOAD * seconds:
            return None
        named = f"the lab's {direction} (measured at {name})"
        return Bottleneck(direction, (name,), self.record.stages.get(name), min(1.0, busy_s / seconds), named)

    def _home_links(self, direction: Limit, names: Sequence[str], load: float) -> Bottleneck:
        named = f"the {direction}{'s' if len(names) > 1 else ''} of {_some(names)}"
        return Bottleneck(direction, tuple(names), self.record.stages[names[0]], load, named)


def _slower(profile: StepProfile) -> tuple[float, Limit]:
    """Return the bytes/s of a link's slower direction, and that direction."""
    up = profile.up_bytes_per_s or math.inf
    if 0 < profile.down_bytes_per_s < CLEAR * up:  # otherwise the uplinks of its peers may have set that rate
        return profile.down_bytes_per_s, Limit.DOWNLINK
    return up, Limit.UPLINK


def _some(names: Sequence[str]) -> str:
    more = f" and {len(names) - MAX_NAMED} more" if len(names) > MAX_NAMED else ""
    return ", ".join(names[:MAX_NAMED]) + more

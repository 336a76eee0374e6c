"""Names what limits the speed of a run: the shards of a stage, a line, too few processors, or waiting.

Each participant measures how long its shards compute and its network carries tensors. `find_bottleneck` turns these
profiles into *loads*, the share of the time that something is busy. The highest load is the bottleneck, unless a lack
of CPUs explains it. If no load is high, the run is limited by waiting: for averaging and votes, or for microbatches. A
*line* is one direction of a participant's network connection: its uplink or its downlink.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from actors.steps.consensus.commit_record import StepProfile
from sharding.codecs.formats import MAX_PRETRAINED_RATIO, codec_method

MIN_LOAD = 0.6
"""The lowest load that counts as a bottleneck. A higher value calls a stage that waits for the pipeline
to fill no bottleneck; a lower one blames a stage or a line although the run waits most of the time."""
CLEAR = 0.8
"""If the sums for both ends of a link differ by less than this factor, they do not show which end is slow."""


class Limit(StrEnum):
    """Kinds of bottlenecks."""

    SHARDS = "shards"
    UPLINK = "uplink"
    DOWNLINK = "downlink"
    LINK = "link"
    """The uplink of one participant or the downlink of another: measurements do not show which."""
    PROCESSORS = "processors"
    """Participants are ready to run, and their machine has no processor for them."""
    AGREEMENT = "agreement"
    """Averaging and voting, while no line is busy."""
    LATENCY = "latency"
    """Microbatches that wait for each other, while nothing is busy."""


@dataclass(frozen=True)
class Bottleneck:
    """What limits a run."""

    limit: Limit
    participants: tuple[str, ...]
    """The participants whose shards, line or machine it is; for a link the sender and the receiver. Empty if it is
    nobody's."""
    stage: int | None
    """The stage of the participants that are the bottleneck; for a link, the sender's."""
    share: float
    """Share of the time in which it is in use, or in which shards wait for it."""
    sentence: str

    def to_dict(self) -> dict[str, Any]:
        """Return plain values for report.json."""
        return vars(self) | {"limit": str(self.limit), "participants": list(self.participants)}


@dataclass(frozen=True)
class _Use:
    """Something that is in use for a share of the time."""

    limit: Limit
    participants: tuple[str, ...]
    share: float


def find_bottleneck(
    profiles: Mapping[str, StepProfile],
    stages: Mapping[str, int],
    codec: Mapping[str, Any] | None = None,
    averaging: float = 0.0,
    processor_waits: Mapping[str, float] | None = None,
    layers: Mapping[int, int] | None = None,
    since: int | None = None,
) -> Bottleneck | None:
    """Return what limits a run; None if nothing was measured.

    Args:
        profiles: participant -> its measured times, over the same steps.
        stages: participant -> its stage.
        codec: the section of the run config, for advice.
        averaging: share of the averaging in the bytes between participants.
        processor_waits: participant whose machine is short of processors -> share of the time that it waits for one.
        layers: stage -> number of its layers, for advice.
        since: the first of those steps, from 1, if the sentence should name it.
    """
    workers = {
        name: profile
        for name, profile in profiles.items()
        if profile.flops > 0 and profile.seconds > 0 and name in stages
    }
    if not workers:
        return None
    busiest = max((*_shards(workers, stages), *_lines(workers)), key=lambda use: use.share)
    waits = {name: share for name, share in (processor_waits or {}).items() if name in workers}
    if _is_for_lack_of_processors(busiest, waits):
        return _processors(waits)
    period = "of the time" if since is None else f"of the time since step {since:,}"
    if busiest.share < MIN_LOAD:
        return _waiting(workers, busiest.share, period)
    stage = stages[busiest.participants[0]]
    if busiest.limit is Limit.SHARDS:
        can_shed_layers = len(set(stages.values())) > 1 and (layers or {}).get(stage, 2) > 1
        advice = f"; another replica of stage {stage}{', or fewer layers there,' if can_shed_layers else ''} would help"
    else:
        advice = _fewer_bytes(codec or {}, averaging, sends_gradients=stage == max(stages.values()))
    sentence = f"Bottleneck: {_named(busiest, stages)}, busy {_percent(busiest.share)} {period}{advice}"
    return Bottleneck(busiest.limit, busiest.participants, stage, busiest.share, sentence)


def _shards(workers: Mapping[str, StepProfile], stages: Mapping[str, int]) -> Iterator[_Use]:
    """Yield the mean load of each stage: its replicas share the work."""
    replicas: dict[int, list[str]] = defaultdict(list)
    for name in sorted(workers):
        replicas[stages[name]].append(name)
    for names in replicas.values():
        busy = sum(workers[name].busy for name in names)
        yield _Use(Limit.SHARDS, tuple(names), min(1.0, busy / sum(workers[name].seconds for name in names)))


def _lines(workers: Mapping[str, StepProfile]) -> Iterator[_Use]:
    """Yield the load of each participant's uplink and downlink."""
    for name, profile in workers.items():
        yield _Use(Limit.UPLINK, (name,), min(1.0, profile.uplink / profile.seconds))
        yield _Use(Limit.DOWNLINK, (name,), min(1.0, profile.downlink / profile.seconds))
    yield from _measured_lines(workers)


def _measured_lines(workers: Mapping[str, StepProfile]) -> Iterator[_Use]:
    """Yield the loads of lines whose rate is unknown, from the time in which tensors arrived.

    That time counts for both ends. An uplink is in use for the sum over its receivers, a downlink for that over its
    senders, so the slow line has the higher sum. If they are about equal, either may be slow.

    For example, A's tensors arrive at B and at C for 40 % of the time each. A's uplink then has a load of 80 %, and
    each downlink 40 %, so the uplink is named.
    """
    up: dict[str, float] = defaultdict(float)
    down: dict[str, float] = defaultdict(float)
    pairs: dict[str, tuple[float, str]] = {}
    for receiver, profile in workers.items():
        for sender, seconds in profile.arriving.items():
            if not profile.downlink and sender in workers and not workers[sender].uplink:
                share = seconds / profile.seconds
                up[sender] += share
                down[receiver] += share
                pairs[sender] = max(pairs.get(sender, (0.0, "")), (share, receiver))
    for sender, (_, receiver) in pairs.items():
        sent = min(1.0, up[sender])
        received = min(1.0, down[receiver])
        if min(sent, received) > CLEAR * max(sent, received):
            yield _Use(Limit.LINK, (sender, receiver), max(sent, received))
        elif sent > received:
            yield _Use(Limit.UPLINK, (sender,), sent)
        else:
            yield _Use(Limit.DOWNLINK, (receiver,), received)


def _named(use: _Use, stages: Mapping[str, int]) -> str:
    if use.limit is Limit.SHARDS:
        shown = ", ".join(use.participants[:3])
        more = f" and {len(use.participants) - 3} more" if len(use.participants) > 3 else ""
        return f"the shards of stage {stages[use.participants[0]]} ({shown}{more})"
    named = [f"{name} (stage {stages[name]})" for name in use.participants]
    if use.limit is Limit.LINK:
        return f"the uplink of {named[0]} or the downlink of {named[1]}"
    return f"the {use.limit} of {named[0]}"


def codec_of(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the section `codec` of a run's config, and under `pretrained` what else the advice depends on."""
    model = config.get("model") or {}
    return {**(config.get("codec") or {}), "pretrained": bool(model.get("pretrained") or model.get("pretrained_hash"))}


def _fewer_bytes(codec: Mapping[str, Any], averaging: float, *, sends_gradients: bool) -> str:
    """Return advice for a slow line."""
    if averaging > 0.5:
        return "; a higher averaging.interval or fewer averaging.bits would send fewer bytes"
    method = codec_method(codec.get("name", "quantized"))
    if method.sends_all_values:
        return "; codec.name=quantized would send fewer bytes"
    if method.has_ratio and codec.get("bits"):
        return "; fewer codec.bits would send fewer bytes"
    if method.has_ratio:
        is_highest = codec.get("pretrained") and codec.get("ratio", 0) >= MAX_PRETRAINED_RATIO
        return "" if is_highest else "; a higher codec.ratio would send fewer bytes"
    if not method.has_code_types:
        return ""
    if codec.get("pretrained"):  # int4 would harm a pretrained model
        return "; codec.name=transform would send fewer bytes"
    setting, tensors = ("backward", "gradients") if sends_gradients else ("forward", "activations")
    return f"; codec.{setting}=int4 would halve the bytes of {tensors}" if codec.get(setting) == "int8" else ""


def _is_for_lack_of_processors(busiest: _Use, waits: Mapping[str, float]) -> bool:
    """Whether waiting for a processor explains the highest load. Shards and lines count as busy while they wait."""
    if busiest.share < MIN_LOAD:
        return bool(waits)
    longest_wait = max(waits.get(name, 0.0) for name in busiest.participants)
    return longest_wait > 0 if busiest.limit is Limit.SHARDS else longest_wait >= MIN_LOAD


def _processors(waits: Mapping[str, float]) -> Bottleneck:
    names = tuple(sorted(waits, key=lambda name: (-waits[name], name)))
    verb = "wait" if len(names) > 2 else "waits"
    others = f" ({len(names) - 1} more {verb}, too)" if len(names) > 1 else ""
    sentence = f"Bottleneck: the machine of {names[0]} is short of processors. It waits for a processor "
    sentence += f"{_percent(waits[names[0]])} of the time{others}; fewer programs or participants there would help"
    return Bottleneck(Limit.PROCESSORS, names, None, waits[names[0]], sentence)


def _waiting(workers: Mapping[str, StepProfile], highest: float, period: str) -> Bottleneck:
    """Return what the shards wait for, as nothing is busy. `highest` is the load of the busiest stage or line."""
    seconds = sum(profile.seconds for profile in workers.values())
    peers, idle = (sum(getattr(profile, what) for profile in workers.values()) / seconds for what in ("peers", "idle"))
    busiest = max(highest, *(profile.busy / profile.seconds for profile in workers.values()))
    if busiest < MIN_LOAD:
        nothing = f"No shard and no link is busy for more than {_at_most(busiest)} {period}"
    else:
        nothing = (
            f"No link, and no stage in the mean of its replicas, is busy for more than {_at_most(highest)} {period}"
        )
    if peers > idle:
        sentence = (
            f"Bottleneck: averaging and agreement, for which shards wait {_percent(peers)} of the time. {nothing}; "
        )
        sentence += "a higher averaging.interval or train.num_microbatches would make them rarer"
        return Bottleneck(Limit.AGREEMENT, (), None, peers, sentence)
    sentence = f"Bottleneck: latency. {nothing}; more microbatches in flight (train.max_in_flight) or in a step "
    sentence += "(train.num_microbatches) would help"
    return Bottleneck(Limit.LATENCY, (), None, idle, sentence)


def _at_most(share: float) -> str:
    return f"{math.ceil(round(share * 100, 1))} %"


def _percent(share: float) -> str:
    return f"{share * 100:.0f} %"

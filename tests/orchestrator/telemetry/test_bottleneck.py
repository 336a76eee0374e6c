"""The bottleneck of a run follows from what its participants spent their time on."""

from __future__ import annotations

import io
from dataclasses import replace
from typing import Any

import pytest

from actors.interface.status import Event
from actors.run_events.driver import CoresShared
from actors.run_events.participant import ProcessorsShort, ProcessorWait
from actors.steps.consensus.commit_record import StepProfile, add_profiles
from orchestrator.environment.output.console import PlainConsole
from orchestrator.telemetry.profile.bottleneck import Bottleneck, Limit, find_bottleneck
from orchestrator.telemetry.profile.run_profile import RunProfile, time_shares
from orchestrator.telemetry.report.report import Report
from orchestrator.telemetry.terminal.line_progress import LineProgress
from orchestrator.telemetry.terminal.status_view import render_status
from tests.orchestrator.telemetry.runs import commits, participants, status

STAGES = {"a0": 0, "b0": 0, "a1": 1, "b1": 1, "a2": 2, "b2": 2}
INT8 = {"name": "quantized", "forward": "int8", "backward": "int8"}


def profile(busy: float = 3.0, **values: Any) -> StepProfile:
    """Ten seconds of a participant that computes for some of them."""
    return StepProfile(seconds=10.0, forward=busy / 3, backward=busy * 2 / 3, flops=1e9, **values)


def found(changes: dict[str, StepProfile], **given: Any) -> Bottleneck:
    """The bottleneck of a run in which all but some participants are alike."""
    bottleneck = find_bottleneck(dict.fromkeys(STAGES, profile()) | changes, STAGES, **given)
    assert bottleneck is not None
    return bottleneck


def test_a_stage_whose_shards_compute_all_the_time_limits_the_run() -> None:
    one = found({"a1": profile(9.0), "b1": profile(9.6)})
    assert (one.limit, one.participants, one.stage, one.share) == (Limit.SHARDS, ("a1", "b1"), 1, pytest.approx(0.93))
    assert one.sentence == (
        "Bottleneck: the shards of stage 1 (a1, b1), busy 93 % of the time; another replica of stage 1, or fewer "
        "layers there, would help"
    )


def test_a_line_with_a_known_rate_is_busy_for_as_long_as_its_bytes_need() -> None:
    slow = {"a1": profile(uplink=9.3, downlink=4.0), "a2": profile(arriving={"a1": 9.9})}
    one = found(slow, codec=INT8)
    assert one.sentence == (
        "Bottleneck: the uplink of a1 (stage 1), busy 93 % of the time; codec.forward=int4 would halve the bytes of "
        "activations"
    )
    one = found({"a1": profile(uplink=4.0, downlink=9.0)})
    assert (one.limit, one.participants, one.stage) == (Limit.DOWNLINK, ("a1",), 1)


def test_an_uplink_is_in_use_while_any_receiver_gets_its_tensors() -> None:
    one = found({"a2": profile(arriving={"a1": 5.0, "b1": 0.5}), "b2": profile(arriving={"a1": 4.0, "b1": 0.6})})
    assert (one.limit, one.participants, one.share) == (Limit.UPLINK, ("a1",), 0.9)


def test_a_downlink_is_in_use_while_tensors_of_any_sender_arrive() -> None:
    one = found({"a2": profile(arriving={"a1": 5.0, "b1": 4.0}), "b2": profile(arriving={"a1": 0.5, "b1": 0.6})})
    assert (one.limit, one.participants, one.stage) == (Limit.DOWNLINK, ("a2",), 2)


def test_both_lines_are_named_if_it_is_unclear_which_is_slow() -> None:
    stages = {"a": 0, "b": 1}
    one = find_bottleneck({"a": profile(), "b": profile(arriving={"a": 8.0})}, stages, {"name": "dense"})
    assert one is not None
    assert (one.limit, one.participants) == (Limit.LINK, ("a", "b"))
    assert one.sentence == (
        "Bottleneck: the uplink of a (stage 0) or the downlink of b (stage 1), busy 80 % of the time; "
        "codec.name=quantized would send fewer bytes"
    )


@pytest.mark.parametrize(
    ("who", "codec", "averaging", "advice"),
    [
        ("a0", INT8, 0.1, "; codec.forward=int4 would halve the bytes of activations"),
        ("a2", INT8, 0.1, "; codec.backward=int4 would halve the bytes of gradients"),
        ("a2", INT8 | {"backward": "int4"}, 0.1, ""),
        ("a0", INT8 | {"name": "transform"}, 0.1, "; a higher codec.ratio would send fewer bytes"),
        ("a0", INT8 | {"pretrained": True}, 0.1, "; codec.name=transform would send fewer bytes"),
        ("a0", {"name": "transform", "ratio": 8, "pretrained": True}, 0.1, ""),
        ("a0", INT8, 0.6, "; a higher averaging.interval or fewer averaging.bits would send fewer bytes"),
        ("a0", None, 0.1, ""),
    ],
)
def test_the_advice_for_a_slow_line_fits_what_it_sends(
    who: str, codec: dict[str, str] | None, averaging: float, advice: str
) -> None:
    sentence = found({who: profile(uplink=9.0)}, codec=codec, averaging=averaging).sentence
    assert sentence.partition("of the time")[2] == advice


def test_if_nothing_is_busy_the_run_waits_for_microbatches_or_for_agreement() -> None:
    one = found({})
    assert (one.limit, one.participants, one.stage, one.share) == (Limit.LATENCY, (), None, 0.7)
    assert "No shard and no link is busy for more than 30 % of the time" in one.sentence
    one = found(dict.fromkeys(STAGES, profile(peers=5.0)))
    assert (one.limit, one.share) == (Limit.AGREEMENT, 0.5)
    assert "averaging and agreement, for which shards wait 50 % of the time" in one.sentence


def test_spares_and_participants_without_a_stage_limit_nothing() -> None:
    idle = replace(profile(10.0), flops=0.0)
    assert found({"b1": idle, "gone": profile(10.0)}).limit is Limit.LATENCY
    assert find_bottleneck({"a0": idle}, STAGES) is None
    assert find_bottleneck({}, {}) is None


def test_profiles_of_several_steps_are_added() -> None:
    one = add_profiles([profile(arriving={"x": 1.0}, peak_memory=5), profile(6.0, arriving={"x": 2.0}, peak_memory=4)])
    assert (one.seconds, one.busy, one.arriving, one.peak_memory) == (20, 9, {"x": 3}, 5)
    assert time_shares(one) == {
        "forward": 0.15, "backward": 0.3, "optimizer": 0, "codec": 0, "other": 0, "link": 0, "peers": 0, "idle": 0.55,
    }  # fmt: skip


def test_a_run_is_profiled_without_its_first_step() -> None:
    members = participants(4, 2)
    run = RunProfile()
    stages = {member.name: member.stage for member in members}
    for record in commits(3, members):
        busy = dict.fromkeys(stages, profile(9.0 if record.step else 0.1))
        run.add(replace(record, stages=stages, profiles=busy))
    assert {one.seconds for one in run.participants.values()} == {20}
    assert run.bottleneck is not None
    assert run.bottleneck.limit is Limit.SHARDS


@pytest.mark.parametrize(
    ("changes", "limit"),
    [
        ({}, Limit.PROCESSORS),
        ({"a1": profile(9.0), "b1": profile(9.0)}, Limit.PROCESSORS),
        ({"a2": profile(9.0), "b2": profile(9.0)}, Limit.SHARDS),
        ({"a1": profile(uplink=9.0)}, Limit.UPLINK),
    ],
    ids=["nothing is busy", "its shards seem busy", "others are busy", "its line is busy"],
)
def test_a_shortage_of_processors_limits_the_run_unless_something_else_does(
    changes: dict[str, StepProfile], limit: Limit
) -> None:
    assert found(changes, processor_waits={"a1": 0.4}).limit is limit


@pytest.mark.parametrize(("short_s", "limit"), [(20.0, "processors"), (4.0, "latency")])
def test_a_shortage_is_told_once_and_is_the_bottleneck_if_it_lasts(short_s: float, limit: str) -> None:
    members = participants(4, 2)
    stages = {member.name: member.stage for member in members}
    report, shown = Report("x", "tessera simulate"), io.StringIO()
    display = LineProgress(PlainConsole(file=shown, width=300), 3)
    for name in stages:
        for one in (ProcessorsShort(name, "home"), ProcessorWait(name, short_s, short_s / 2)):
            report.add_event(event := Event.of(one, 1.0, name))
            display.event(event)
    for record in commits(3, members):
        report.add_commit(record := replace(record, stages=stages, profiles=dict.fromkeys(stages, profile())))
        display.commit(record)
    display.close()
    bottleneck = report.to_dict()["bottleneck"]
    assert bottleneck["limit"] == limit and bottleneck["sentence"] in shown.getvalue()
    assert sum("short of processors" in one.sentence for one in report.incidents.finish(9.0)) == 1


def test_a_simulation_that_shares_its_cores_says_so_without_a_warning():
    report = Report("x", "tessera simulate")
    report.add_event(Event.of(CoresShared(8, 2), 1.0, ""))
    report.add_event(Event.of(ProcessorsShort("ann", "home"), 2.0, "ann"))
    (told,) = report.incidents.finish(9.0)
    assert told.severity == "info" and "8 participants share" in told.sentence


def test_the_status_names_a_machine_that_is_short_of_processors() -> None:
    members = participants(2, 2)
    name, profiles = members[1].name, {member.name: profile() for member in members}
    console = PlainConsole(file=(shown := io.StringIO()), width=300)
    console.print(render_status(replace(status(members, 1, 2), profiles=profiles, processor_waits={name: 0.7})))
    assert f"SHORT OF PROCESSORS: {name} waits 70.0 % of the time for one" in shown.getvalue()
    sentence = f"Bottleneck: the machine of {name} is short of processors. It waits for a processor 70 %"
    assert sentence in shown.getvalue()

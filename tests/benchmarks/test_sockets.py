"""The parts of the comparison with real connections that need no root."""

import asyncio
import os
from types import SimpleNamespace

import numpy as np
import pytest

from actors.steps.shared import effects
from actors.steps.shared.shard_jobs import Job, JobKind, Purpose
from benchmarks.open.sockets import study
from benchmarks.open.sockets.paced_shards import Pace, PacedShards
from benchmarks.open.sockets.real_run import RealRun, sites_of, write_starts
from benchmarks.open.sockets.rounds import Round
from benchmarks.testbed.netlab import router


def rounds(*times, without_homes=1, steps=8):
    homes = {f"home-{number}": 1 for number in range(study.HOMES)}
    return [
        Round(at, steps, 0.0, 0.0, homes if place >= without_homes else {}, {"card": 2.0}, {})
        for place, at in enumerate(times)
    ]


def test_rounds_are_compared_one_by_one_after_the_first_with_all_homes():
    real = rounds(5, 9, 50, 60, 70, 80, without_homes=2)
    assert not study.is_enough(real[:-1])
    assert study.largest_error(real, rounds(1, 2, 10, 22, 32)) == pytest.approx(0.2), "errors do not cancel"
    with pytest.raises(ValueError, match="steps"):
        study.largest_error(real, rounds(1, 2, 12, 22, 32, steps=7))


def test_loads_are_those_of_the_compared_rounds():
    log = [(at, {"lab": [0.1 * at, max(0, at - 10)], "home-0": [0.3 * at, 0.0]}) for at in (0, 10, 50)]
    loads = study.real_loads(RealRun(rounds(1, 10, 20, 30, 40), log))
    assert list(loads.values()) == pytest.approx([0.1, 1.0, 0.3, 0.0, 0.2])


def test_without_root_one_sentence_says_so(monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    with pytest.raises(SystemExit, match=r"^The comparison with real connections needs root[^.]*\.$"):
        study.figures()


def test_a_packet_behind_a_slow_uplink_does_not_hold_up_the_downlink(monkeypatch):
    def site(number, up_mbps):
        config = router.SiteConfig(str(number), "", f"198.51.100.{number}", up_mbps, 10, 0)
        queues = {"up": router.Queue(up_mbps), "down": router.Queue(10)}
        return SimpleNamespace(config=config, sent_bytes=0, **queues)

    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr(router, "time", clock)
    slow, fast, receiver = site(1, 0.01), site(2, 10), site(3, 10)
    source, receiver.device = os.pipe()
    net = router.Router([])
    net._forward(slow, receiver, b"s" * 1000)
    net._forward(fast, receiver, b"f" * 1000)
    clock.monotonic = lambda: 0.01
    net._land()
    os.close(receiver.device)
    with open(source, "rb") as arrived:
        assert arrived.read() == b"f" * 1000


def test_the_processes_get_the_links_seconds_and_bytes_of_the_virtual_run(tmp_path):
    run = study.CASES["lab_downlink"].load()
    sites = sites_of(run)
    assert (sites["lab"].down_mbps, 4 * sites["lab"].delay_ms) == pytest.approx((10, 50))
    starts = write_starts(run, sites, tmp_path)
    assert len({start.host for start in starts}) == 1 + study.HOMES
    assert starts[-1].paces[0].backward_s == run.seconds(0, run.homes[0]).backward

    async def one_microbatch():
        shards = PacedShards(starts[0].spec, Pace(1e-3, 2e-3, 0, 0, 0))
        ids = np.zeros((4, 512), np.uint8)
        sent = await shards.run(Job(JobKind.FORWARD, 0, 5, Purpose.TRAIN, ()), (ids, ids))
        await shards.submit(effects.InnerStep(0))
        late = await shards.run(Job(JobKind.BACKWARD, 0, 5, Purpose.TRAIN, ()), ())
        return sent, late, await shards.submit(effects.ExportGradient(0, 1))

    sent, late, part = asyncio.run(one_microbatch())
    assert sum(array.nbytes for array in sent.tensors) == pytest.approx(run.boundaries[0].forward, rel=0.02)
    assert (sent.seconds, late.seconds) == pytest.approx((1e-3, 3e-3))
    assert (len(part.values), part.counted) == (run.stages[0].parameters, {5})

"""A participant without a vote gets summaries, and fetches the rest if it keeps the report."""

from __future__ import annotations

from dataclasses import replace

from actors.interface.status import RunPhase
from actors.participant import runtime
from actors.participant.fallback_reporter import FallbackReporter
from tests.integration.helpers import committed, spec
from tests.worlds.runtime.world import RuntimeWorld


def test_a_driver_gets_every_record_whole_from_whichever_participant_is_left(monkeypatch) -> None:
    step_setup = runtime.step_setup
    monkeypatch.setattr(runtime, "step_setup", lambda given: replace(step_setup(given), few=0, committee_size=3))
    with RuntimeWorld(1, [6], spec(1, 6, steps=6, num_microbatches=6)) as world:
        committed(world, 3)
        first, second, third = (home for home in world.up() if not home.participant.is_voter)
        assert all(record.hashes.keys() == {second.name} for record in second.runtime.log.records)
        records, decisions = [], []

        def poll(home) -> RunPhase:
            slot = decisions[-1].decision.slot if decisions else 0
            home.runtime.fetch_details(0, len(records), among_others=True)
            answer = home.runtime.log.news(home.participant, 0, len(records), 0, slot)
            records.extend(answer.records)
            decisions.extend(answer.decisions)
            return answer.phase

        world.until(lambda: poll(first) and len(records) > 0, 30, "the first record")
        world.crash(first)
        world.crash(next(home for home in world.up() if home.participant.is_leader))
        world.until(lambda: second.participant.finished, 300, "the end")
        world.until(lambda: poll(second) is RunPhase.FINISHED, 10, "the last record")
        assert records == [world.invariants.steps[step] for step in range(7)]
        assert [one.decision.record for one in decisions if one.decision.record] == records

        monkeypatch.setattr(runtime.ParticipantRuntime, "keeps_report", True)
        reporter = FallbackReporter(replace(third.spec, sink=object()))
        world.until(lambda: reporter.snapshot(third.runtime).end is not None, 5, "a report without a driver")
        assert list(reporter.snapshot(third.runtime).records) == records


def test_each_founding_site_has_one_participant_that_keeps_its_report() -> None:
    sites = (["s0r0", "s0r1"], ["s0r2", "s0r3", "s0r4"])
    with RuntimeWorld(1, [5], spec(1, 5, steps=50, num_microbatches=5)) as world:
        committed(world, 1)
        for home in world.up():
            (names,) = (names for names in sites if home.name in names)
            home.runtime.spec = replace(home.runtime.spec, mesh=replace(home.spec.mesh, participants=names))

        def keepers():
            return [
                [home for home in world.up() if home.name in names and home.runtime.keeps_report] for names in sites
            ]

        assert list(map(len, keepers())) == [1, 1]
        world.crash(keepers()[1][0])
        world.until(lambda: list(map(len, keepers())) == [1, 1], 60, "another keeper")

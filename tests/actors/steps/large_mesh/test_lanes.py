"""Routes of a large mesh follow speed with few links, and still find a way around faults."""

from __future__ import annotations

import random
from collections import Counter
from itertools import pairwise

from actors.steps.large_mesh.lanes import MAX_NEIGHBOURS, LaneChoice

STAGES = [[f"{stage}-{number:02}" for number in range(count)] for stage, count in enumerate((60, 40, 60))]
WORKERS = [worker for stage in STAGES for worker in stage]
NOBODY, COUNT = ("",) * 3, 1200


def choice(speeds=None, origins=STAGES[0], late=None, **unreachable) -> LaneChoice:
    cut_off = dict.fromkeys(WORKERS, ()) | unreachable
    return LaneChoice(STAGES, origins, speeds or dict.fromkeys(WORKERS, 1.0), cut_off, late or {}, microbatches=COUNT)


def neighbours(routes) -> Counter[str]:
    links = {link for origin, replicas in routes for link in pairwise((origin, *replicas)) if link[0] != link[1]}
    return Counter(worker for link in links for worker in link)


def test_work_follows_speed_within_the_links_of_each_worker() -> None:
    rng = random.Random(1)
    speeds = {worker: rng.choice([1.0, 1.0, 2.0, 4.0]) for worker in WORKERS}
    one = choice(speeds)
    routes = [one.choose(index, NOBODY) for index in range(COUNT)]
    counts = Counter(worker for _, replicas in routes for worker in replicas)
    for stage in STAGES:
        even = COUNT / sum(speeds[worker] for worker in stage)
        assert max(counts[worker] / speeds[worker] for worker in stage) < 1.15 * even
    assert max(neighbours(routes).values()) <= 2 * MAX_NEIGHBOURS


def test_a_repeat_returns_to_those_that_have_counted_it_however_far_apart() -> None:
    _, (first, _, last) = choice().choose(0, ("0-59", "", "2-30"))
    assert (first, last) == ("0-59", "2-30")


def test_a_route_leaves_its_lane_if_that_is_late_or_cut_off() -> None:
    assert choice(late=dict.fromkeys(STAGES[1][:-1], 1)).choose(0, NOBODY)[1][1] == "1-39"
    assert choice(**dict.fromkeys(STAGES[1][:-1], STAGES[2])).choose(0, NOBODY)[1][1] == "1-39"


def test_the_only_origin_feeds_few_workers() -> None:
    one = choice(origins=["2-07"])
    routes = [one.choose(index, NOBODY) for index in range(COUNT)]
    assert len({replicas[0] for _, replicas in routes}) == MAX_NEIGHBOURS
    assert max(neighbours(routes).values()) <= 2 * MAX_NEIGHBOURS

"""The real door and the real `tessera join` among the participants of an open run, in virtual time."""

import pytest

from benchmarks.open.door_world import EVENTS, one

pytestmark = pytest.mark.slow


def test_strangers_stay_through_a_dead_driver_a_resume_a_power_cut_and_a_pause_and_a_ban_holds():
    assert set(one(0, strangers=2, events=list(EVENTS))) == set(EVENTS)


@pytest.mark.large
@pytest.mark.parametrize("seed", range(1, 9))
def test_so_they_do_in_drawn_stories(seed):
    assert one(seed)

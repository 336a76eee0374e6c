"""Which checkpoints are believed to exist, and when the run's last one is settled."""

from __future__ import annotations

import pytest

from actors.steps.recovery.checkpoint_messages import CheckpointAnnounced
from actors.steps.shared.events import CheckpointsListed
from tests.actors.steps.recovery.saver import PLACE, saver, saving, words
from tests.actors.steps.support.parts import STEP


@pytest.mark.parametrize(
    ("message", "stored", "unsaved"),
    [
        (CheckpointAnnounced(0, STEP), (0, STEP), (-1, -1)),
        (CheckpointAnnounced(0, STEP, "disk full"), (0, 1), (0, STEP)),
        (CheckpointAnnounced(0, 1), (0, 1), (-1, -1)),
        (CheckpointAnnounced(0, 0, "disk full"), (0, 1), (-1, -1)),
        (CheckpointAnnounced(0, 1, "disk full"), (0, 1), (-1, -1)),  # another replica could
        (CheckpointAnnounced(0, STEP + 1), (0, STEP + 1), (-1, -1)),  # of a decision that is not known here yet
        (CheckpointAnnounced(0, STEP + 2), (0, 1), (-1, -1)),
        (CheckpointAnnounced(1, STEP), (0, 1), (-1, -1)),  # of a timeline that there is not
        (CheckpointAnnounced(0, -1), (0, 1), (-1, -1)),
    ],
)
def test_only_possible_checkpoints_are_believed(
    message: CheckpointAnnounced, stored: tuple[int, int], unsaved: tuple[int, int]
) -> None:
    one, made = saving()
    one.saved.newest_checkpoint = (0, 1)
    made.receive("s1a", message)
    assert (one.saved.newest_checkpoint, one.saved.failed_checkpoint) == (stored, unsaved)


def test_a_part_that_cannot_be_written_ends_the_wait_for_the_last_checkpoint() -> None:
    """The run's end waits for its last checkpoint, or for the report that it has failed."""
    one, made = saving()
    assert not made.settled
    made.receive("s1a", CheckpointAnnounced(*PLACE, "disk full"))
    assert made.settled and one.timeouts.is_running(("save",)), "others may get it through yet"
    _, never = saver(checkpoint_interval=0)
    assert never.settled


def test_an_older_checkpoint_does_not_end_the_newer_one() -> None:
    one, made = saving()
    made.receive("s1a", CheckpointAnnounced(0, 2))
    assert one.saved.newest_checkpoint == (0, 2) and one.timeouts.is_running(("save",)) and not made.settled


def test_possible_checkpoints_in_the_store_count() -> None:
    one, made = saver()
    one.saved.newest_checkpoint = (0, 1)
    made.listed(CheckpointsListed(((0, 2), (0, 9), (1, 2), (0, 0))))
    assert (one.saved.listed_checkpoints, one.saved.newest_checkpoint) == (((0, 2), (0, 0)), (0, 2))
    made.listed(CheckpointsListed(()))
    assert (one.saved.listed_checkpoints, one.saved.newest_checkpoint) == ((), (0, 2))


def test_a_peer_that_comes_back_learns_the_newest_checkpoint() -> None:
    one, made = saver()
    made.peer_up("s0b")
    assert words(one) == []
    one.saved.newest_checkpoint = (0, 0)
    made.peer_up("s0b")
    assert words(one) == [("s0b", CheckpointAnnounced(0, 0))]


@pytest.mark.parametrize(("found", "ends"), [(PLACE, True), ((0, STEP - 1), False)])
def test_a_participant_stops_saving_a_checkpoint_that_it_finds_in_the_store(found: tuple[int, int], ends: bool) -> None:
    one, made = saving()
    made.listed(CheckpointsListed((found,)))
    assert one.timeouts.is_running(("save",)) is not ends

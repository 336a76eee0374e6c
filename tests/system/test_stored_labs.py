"""The labs of earlier releases come back with their usual commands, and train what those releases would have."""

from __future__ import annotations

import pytest

from actors.transport.security.identity import Identity
from benchmarks.testbed.loopback_club import loopback_club
from tests.releases import switched_labs
from tests.releases.labs import APPROVED, HOST, LABS, LOSSES, RELAY, STOPPED_AFTER, TRAINING, site_folder, unpack_labs

pytestmark = pytest.mark.system


def trained_steps(homes, relay, variables, is_enough):
    """Start the relay and the jobs of these labs, and return the host's records of the steps once they are enough."""
    key = Identity.load_or_create(site_folder(homes[HOST]) / HOST).peer_id
    with loopback_club(homes, variables) as club:
        club.consents = False
        (north,) = (lab for lab in club.friends if lab.name == HOST)
        north.spawn(["relay", key, "--listen", relay], "relay.txt")  # the tickets have its port
        for lab in club.friends:
            lab.command = ["host" if lab is north else "join"]
            lab.switch_on()
        club.wait(lambda: is_enough(north.steps("labs")), "the steps")
        return north.steps("labs")


@pytest.mark.parametrize(("moment", "steps"), [(APPROVED, 3), (TRAINING, STOPPED_AFTER + 3)])
def test_stored_labs_train_on_without_a_new_approval_or_a_repeated_step(moment, steps, tmp_path, forking):
    homes = unpack_labs(moment, tmp_path)
    trained = trained_steps(homes, RELAY, forking, lambda records: len(records) >= steps)[:steps]
    assert [step["step"] for step in trained] == list(range(steps))
    assert [step["loss"] for step in trained] == pytest.approx(LOSSES[:steps], abs=1e-5)


def test_labs_that_have_switched_take_in_the_one_that_has_missed_it_and_train_on(tmp_path, forking):
    """Unpacked folders count as restored ones, so north and south alone would wait for east's copy of the log."""
    homes = switched_labs.unpack_switched_labs(tmp_path)

    def east_has_trained(records):
        return sum("east" in record["stages"] for record in records[switched_labs.STOPPED_AFTER :]) >= 3

    trained = trained_steps(homes, switched_labs.RELAY, forking, east_has_trained)
    assert [step["step"] for step in trained] == list(range(len(trained)))
    losses = [step["loss"] for step in trained[: len(switched_labs.LOSSES)]]
    assert losses == pytest.approx(switched_labs.LOSSES[: len(trained)], abs=1e-5)
    assert trained[-1]["stages"] == {lab: stage for stage, lab in enumerate(LABS)}

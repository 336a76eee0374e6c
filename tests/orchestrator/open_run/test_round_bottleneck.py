"""The status of an open run names the cards, or the link and its direction, that bound its rounds."""

from dataclasses import replace

import pytest

from actors.interface.status import ContributorStatus, MeshStatus, RunPhase
from actors.steps.consensus.commit_record import StepProfile
from orchestrator.telemetry.terminal.status_view import profile_lines
from tests.actors.steps.support.builders import commit_record

HOME = StepProfile(100.0, forward=10.0, flops=1.0, up_bytes_per_s=1e7, sending=10.0, receiving=10.0)


def status_of(work_s=80.0, home_s=10.0, card_s=10.0, **changes):
    """A round of four steps and 100 s. Each of two homes and a card needs these seconds for its passes."""
    profiles = {name: replace(HOME, **changes.get(name, {})) for name in ("ann", "ben", "card", "holder")}
    record = commit_record(
        3,
        round=(0, 4),
        tokens=1000,
        seconds=25.0,
        work_seconds=work_s / 4,
        averaging_bytes=15_000_000,
        throughput={"ann": 2000 / home_s, "ben": 2000 / home_s, "card": 4000 / card_s},
        stages={"ann": 0, "ben": 0, "holder": 0, "card": 1},
        profiles=profiles,
    )
    return replace(
        MeshStatus("lab", RunPhase.TRAINING, 4, 9, 4, "", "", (), (), (), {}),
        latest=record,
        contributors=(ContributorStatus("ann", "", 0), ContributorStatus("ben", "", 0)),
        round_work={"ann": 20, "ben": 20, "card": 40},
    )


THIN = {"down_bytes_per_s": 1.5e5}


@pytest.mark.parametrize(
    ("status", "named"),
    [
        (status_of(card_s=72.0, card={"forward": 72.0, "receiving": 76.0}), "the GPUs of stage 1 (card), busy 90 %"),
        (status_of(home_s=72.0, card={"receiving": 76.0}), "the uplinks of ann, ben or the lab's downlink"),
        (status_of(home_s=72.0), "the uplinks of ann, ben, busy 90 % of the work"),
        (status_of(home_s=72.0, ann=THIN, ben=THIN), "the downlinks of ann, ben"),
        (status_of(home_s=50.0, card={"receiving": 76.0}), "the lab's downlink (measured at card), busy 95 %"),
        (status_of(card_s=72.0, card={"sending": 76.0}), "the lab's uplink"),
        (status_of(20.0, holder={"receiving": 72.0}), "the lab's downlink (measured at holder), busy 90 % of the av"),
        (status_of(20.0, ben=THIN, holder={"receiving": 72.0}), "the downlink of ben"),
    ],
)
def test_the_status_names_what_bounds_the_longer_phase(status, named):
    assert profile_lines(status)[-1].plain.startswith(f"Bottleneck: {named}")

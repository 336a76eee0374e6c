"""`tessera remove-voters`: only voters that are lost can be removed."""

from __future__ import annotations

import dataclasses

import pytest

from actors.interface.status import VoteStatus
from orchestrator.config.run_config import ConfigError
from orchestrator.run.operate.remove_voters import lost_voters
from tests.orchestrator.telemetry.runs import participants, status

VOTES = tuple(VoteStatus(name, f"peer-{name}", 3, lost) for name, lost in (("ada", ""), ("ben", "cannot be reached")))
PAUSED = dataclasses.replace(status(participants(2, 2), 3, 9), committed_view=5, votes=VOTES)


def test_a_lost_voter_is_named_by_its_peer_id_and_generation() -> None:
    assert lost_voters(PAUSED, ["ben"]) == {"peer-ben": 3}


@pytest.mark.parametrize(
    ("name", "message"),
    [("ada", "ada is reachable and keeps its vote"), ("zoe", r"zoe is not a voter of view 5\. Voters: ada, ben\.")],
)
def test_a_reachable_or_unknown_voter_is_refused(name: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        lost_voters(PAUSED, ["ben", name])

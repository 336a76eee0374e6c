"""The owners of a version's data get a part of the shares if the rule says so."""

from __future__ import annotations

from fractions import Fraction

import pytest

from orchestrator.audit.shares.division import VersionData, shares_of
from orchestrator.audit.shares.lineage import lineage_of
from orchestrator.audit.shares.shares import Payees
from orchestrator.audit.shares.stored_runs import StoredRuns
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.config.shares import SharesConfig
from tests.orchestrator.club.conftest import finished  # noqa: F401


@pytest.mark.parametrize(("weight", "expected"), [(0, {}), (1, {"Ada": Fraction(3, 16), "Di": Fraction(1, 16)})])
@pytest.mark.slow
def test_data_count_by_their_weight_beside_the_three_of_training(finished, weight, expected):  # noqa: F811
    stored = StoredRuns()
    runs = lineage_of(stored, stored.add(ClubFolder.find("club").training_records(1)), None).runs
    data = [VersionData(1, runs[0].stored.first_timeline, {"Ada": Fraction(3, 4), "Di": Fraction(1, 4)})]
    shares = shares_of(runs, SharesConfig(data_weight=weight), Payees().of, data)
    assert {one.name: one.data for one in shares if one.data} == expected
    assert sum(one.share for one in shares) == 1 and len(shares) == 3 + ("Di" in expected)

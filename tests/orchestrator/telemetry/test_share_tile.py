"""What a report headlines as the largest share of the model."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from orchestrator.telemetry.page.html import render_page

REPORT = Path(__file__).parents[2] / "releases" / "1b89c488" / "report.json"


@pytest.mark.parametrize(("site", "headline"), [(1.0, "25.0 %"), (0.5, "50.0 %"), (None, "25.0 %")])
def test_a_site_is_the_headline_unless_it_has_started_all_stages(site, headline):
    report = json.loads(REPORT.read_text()) | {"max_model_share": 0.25, "max_group_share": site}
    tile = re.search(r'Largest[^<]*</div><div class="value">([^<]*)<.*?class="more">([^<]*)<', render_page(report))
    assert tile[1] == headline
    assert ("all stages" in tile[2]) == (site == 1.0)


@pytest.mark.parametrize("outcome", ["", "stopped", "failed", "finished"])
def test_only_a_run_that_goes_on_has_time_left(outcome):
    report = json.loads(REPORT.read_text())
    report["progress"] |= {"steps": 1, "total_steps": 100, "remaining_s": 60.0}
    report["totals"]["outcome"] = outcome
    assert ("Time left" in render_page(report)) == (not outcome)

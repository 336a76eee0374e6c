"""Labs get a codec that changes the model only by asking for it."""

from __future__ import annotations

import json

import pytest
import yaml

from orchestrator.environment.installation.run_configs import LABS, RUN_CONFIGS
from tests.orchestrator.club.labs import CPU, Labs, write_plans

pytestmark = pytest.mark.slow
WIDE = {
    "run_id": "labs",
    "model": {"preset": "tiny-1.5m", "hidden_size": 256, "num_layers": 2},
    "mesh": {"profile": "wan"},
    "layout": {"stages": 2, "replicas": 1},
    "data": {"source": "corpus.txt"},
}


def json_in(printed):
    """A slow plan's progress follows it."""
    return json.JSONDecoder().raw_decode(printed)[0]


@pytest.mark.parametrize(("asked", "codec"), [([], "quantized"), (["codec.ratio=16"], "transform")])
def test_the_plan_the_founding_and_the_hosts_job_have_8_bits_unless_asked(tmp_path, monkeypatch, capsys, asked, codec):
    labs = Labs(tmp_path, monkeypatch, capsys)
    write_plans(labs.mail, {"A": [CPU], "B": [CPU]})
    (labs.mail / "run.yaml").write_text(yaml.safe_dump(WIDE))
    plan = labs.run("A", "plan", "--config", "run.yaml", "--participants", "sites.yml", "--json", *asked)
    assert json_in(plan)["export_needs_remote_code"] == (codec == "transform")
    labs.run(
        "A", "host", "--config", "run.yaml", "--name", "A", "--relay", "127.0.0.1:1", "--sites", "sites.yml", *asked
    )
    labs.declare("B")
    labs.run("A", "host", "--found", "B.declaration")
    assert labs.notice("A").settings["codec.name"] == codec
    assert f"codec: name: {codec}" in labs.run("A", "host", "--dry-run")


def test_the_shipped_labs_are_planned_with_exact_steps_and_a_plain_model(tmp_path, monkeypatch, capsys):
    files = ["--config", str(RUN_CONFIGS / "labs.yaml"), "--participants", str(LABS)]
    plan = json_in(Labs(tmp_path, monkeypatch, capsys).run("A", "plan", *files, "--json"))
    assert (plan["best"]["replicas_per_stage"], plan["best"]["averaging_interval"]) == ([1, 1, 1, 1], 1)
    assert not plan["export_needs_remote_code"] and plan["labs"]["gain"] > 1

"""The end of an open run as the recipe describes it: a stop, longer rows, and the export."""

import json
from pathlib import Path

import pytest
import transformers

from benchmarks.open.journey import PACE, RUN, Story, settings_in
from benchmarks.testbed.loopback_club import loopback_club
from benchmarks.testbed.netlab.club import HANGS_S
from orchestrator.environment.installation.run_configs import RUN_CONFIGS
from tests.orchestrator.artifacts.export.runs import loaded
from tests.ports import free_ports

pytestmark = pytest.mark.system

LONGER = ["train.seq_len=64", "train.num_microbatches=3", "model.rope_theta=40000"]


def test_a_contributor_returns_for_longer_rows_and_the_export_scores_as_the_run_has(tmp_path, forking):
    held = tmp_path / "held.jsonl"
    texts = [f"def otter_{number:02}(): return {number % 10}" for number in range(41)]  # 1,025 tokens: 16 longer rows
    held.write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
    with loopback_club({name: tmp_path / name for name in ("lab", "Ada")}, forking) as machines:
        lab, ada = machines.friends
        story = Story(lab)
        lab.command = ["simulate", "--config", str(RUN_CONFIGS / "open_small.yaml"), *settings_in(lab.folder), PACE]
        lab.command += [f"public.listen=127.0.0.1:{free_ports(1)[0]}", "public.license=MIT", f"data.validation={held}"]
        lab.command += ["codec.name=dense"]  # a run validates through its codec, and an export has none
        lab.switch_on()
        story.open()
        story.come(ada)
        story.await_work(ada)
        assert lab.spawn([RUN], "stop.txt", module="tests.system.slow_stop").wait(HANGS_S) == 0, lab.said("stop.txt")
        lab.process.wait(HANGS_S)
        lab.command += LONGER
        lab.switch_on()
        story.wait(lambda: story.has_joined(ada, 2), "the contributor's return")
        story.await_work(ada)
        story.finish([ada])
        assert ada.commands == 1 and lab.has_said("Its export will be a Qwen3ForCausalLM")

        lab.run("export", "store", "model")
        printed = lab.run("eval", "model", "--file", str(held), "--json")
        report = json.loads(lab.said(f"outputs/{RUN}/report.json"))
    assert json.loads(printed[printed.index("[\n") :])[0]["value"] == pytest.approx(
        report["validation"][-1]["loss"], abs=1e-4
    )
    model = str(lab.folder / "model")
    config = loaded(model).config
    assert (config.max_position_embeddings, config.rope_parameters["rope_theta"]) == (64, 40_000)
    assert transformers.AutoTokenizer.from_pretrained(model)("def").input_ids == [0, *b"def"]
    assert "license: mit" in Path(model, "README.md").read_text()

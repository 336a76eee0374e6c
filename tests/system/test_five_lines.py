"""A config with a preset, a source and the steps, and every other setting at its default."""

import json
import os
import re
import subprocess

import pytest
import transformers

from tests.system.conftest import FORKED, HANGS_S, ROOT

pytestmark = pytest.mark.system

CONFIG = """\
model: {preset: tiny-1.5m}
data: {source: texts}
train: {steps: 2}
optimizer: {schedule: constant}
"""


@pytest.mark.parametrize("command", ["simulate", "train"])
def test_it_keeps_a_plain_model_that_a_resume_alone_continues(command, tmp_path, request):
    (tmp_path / "run.yaml").write_text(CONFIG)
    (tmp_path / "texts").mkdir()
    (tmp_path / "texts" / "a.txt").write_text("".join(f"{n} times {n} is {n * n}.\n\n" for n in range(20_000)))
    variables = {"PYTHONPATH": f"{os.environ['PYTHONPATH']}{os.pathsep}{ROOT}"}
    if command == "train":
        variables["RAY_ADDRESS"] = request.getfixturevalue("cluster").address

    def tessera(*arguments):
        done = subprocess.run(
            [*FORKED, "-m", "orchestrator", *arguments],
            cwd=tmp_path,
            env=os.environ | variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=HANGS_S,
        )
        assert done.returncode == 0, done.stdout
        return done.stdout

    def losses(run):
        return [step["loss"] for step in json.loads((tmp_path / "outputs" / run / "report.json").read_text())["steps"]]

    def kept(output):
        return re.search(r"^Model: (\S+)/t\d+-c\d+", output, re.MULTILINE)[1]

    first = kept(tessera(command, "--config", "run.yaml", f"run_id=first-{command}"))
    second = kept(tessera(command, f"checkpoint.resume={first}", "train.steps=4", f"run_id=second-{command}"))
    tessera("reference", "--config", "run.yaml", "train.steps=4", "run_id=whole")
    assert losses(f"first-{command}") + losses(f"second-{command}") == pytest.approx(
        losses("whole-reference"), rel=1e-5
    )
    for number, store in enumerate((first, second)):
        tessera("export", store, f"model-{number}")
        model = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / f"model-{number}")
        assert type(model).__name__ == "LlamaForCausalLM"

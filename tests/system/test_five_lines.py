"""A config with a preset, a source and the steps, and every other setting at its default."""

import json
import os
import re
import subprocess

import pytest
import transformers

from benchmarks.testbed.loopback_club import loopback_club
from tests.ports import free_ports
from tests.system.conftest import FORKED, HANGS_S, ROOT

pytestmark = pytest.mark.system

CONFIG = """\
model: {preset: tiny-1.5m}
data: {source: texts}
train: {steps: 2}
optimizer: {schedule: constant, warmup_steps: 2}
"""


def write_inputs(folder):
    (folder / "texts").mkdir(parents=True)
    (folder / "run.yaml").write_text(CONFIG)
    (folder / "texts" / "a.txt").write_text("".join(f"{n} times {n} is {n * n}.\n\n" for n in range(20_000)))


@pytest.mark.parametrize("command", ["simulate", "train"])
def test_it_keeps_a_plain_model_that_a_resume_alone_continues(command, tmp_path, request):
    write_inputs(tmp_path)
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


def test_a_club_keeps_a_plain_model_and_continues_it_with_more_steps_alone(tmp_path, forking):
    (port,) = free_ports(1)
    homes = {name: tmp_path / name for name in ("Olga", "Ada")}
    write_inputs(homes["Olga"])
    with loopback_club(homes, forking) as club:
        olga, ada = club.friends
        host = ["host", "--name", "Olga", "--address", f"127.0.0.1:{port}", "--port", str(port)]
        olga.command = [*host, "--config", "run.yaml", "--expect", "2", "run_id=club"]
        olga.switch_on()
        club.wait(lambda: olga.has_said("tessera ticket"), "the lobby")
        club.invite(ada)
        club.await_version(1)
        olga.command = host
        club.train_on("--continue", "train.steps=2")
        club.await_trained(2)
        model = transformers.AutoModelForCausalLM.from_pretrained(club.export(ada))
        first = club.report()
        layout = [f"layout.{name}={first['config']['layout'][name]}" for name in ("stages", "layers_per_stage")]
        whole = ["train.steps=4", "run_id=whole", "mesh.profile=wan", "layout.max_model_share=1", *layout]
        olga.run("reference", "--config", "run.yaml", *whole)
        runs = (first, club.report("club-v2"), club.report("whole-reference"))
    one, two, unbroken = ([step["loss"] for step in report["steps"]] for report in runs)
    assert one + two == pytest.approx(unbroken, rel=1e-4)  # with 8 bits, a last digit can tip a rounding
    assert type(model).__name__ == "LlamaForCausalLM"

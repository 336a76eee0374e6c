"""`tessera serve` with real processes, through its HTTP gateway."""

from __future__ import annotations

import json
import os
import signal
import subprocess

import psutil
import pytest

from benchmarks.serve.measures import answer_with_kill
from benchmarks.serve.peer import MODEL, Transformers, chat_prompts
from benchmarks.serve.served_run import ServedRun, served
from orchestrator.cli.main import main
from orchestrator.trustees.consent import pending_requests
from tests.hub import real_model
from tests.orchestrator.inference.evaluation.test_eval import harness_scores, write_tasks
from tests.orchestrator.inference.evaluation.test_eval import local_datasets as local_datasets
from tests.system.conftest import HANGS_S, PACED, ROOT, committed, committed_steps, wait_for
from tests.system.fork_server import FORKED

pytestmark = pytest.mark.system
TOKENS = 24


@pytest.mark.skipif(psutil.virtual_memory().total < 20 << 30, reason="needs 14 GiB of memory beside the other tests")
def test_smollm2_in_four_stages_answers_as_transformers_alone_among_eight_and_after_a_kill(cluster):
    source = real_model(MODEL)
    prompts, theirs = chat_prompts(), Transformers()
    expected = [theirs.generate([prompt], TOKENS)[0] for prompt in prompts]
    with served(cluster.bench, "smollm2", source, "codec.name=dense", "layout.replicas=2") as run:
        run.until_all_answer(8)
        assert run.complete(prompts[0], TOKENS).ids == expected[0]
        assert [answer.ids for answer in run.complete_all(prompts, TOKENS)] == expected
        assert answer_with_kill(run, prompts[1], 2, TOKENS).ids == expected[1]
    assert run.process.returncode == 130
    assert cluster.report("smollm2")["totals"]["outcome"] == "stopped"
    assert cluster.bench.count_orphans() == 0


def check_evaluation(cluster, folder):
    """The run `served` has a trained head, so it gives scores only under a grant. They are those of its export."""

    def tessera(*arguments, code=0):
        command = [*FORKED, "-m", "orchestrator", *map(str, arguments)]
        done = subprocess.run(command, cwd=ROOT, text=True, timeout=HANGS_S, capture_output=True)
        assert done.returncode == code, done.stderr
        return done.stderr if code else done.stdout

    sealed, request, grant = folder / "sealed", folder / "export.request", folder / "scores.grant"
    asked = ["eval", "--run", "served", "--address", cluster.address, "--json"]
    assert "need a grant" in tessera(*asked, "--file", ROOT / "SECURITY.md", code=2)
    tessera("trustee", "grant", sealed, "--tokens", 2000, "--file", grant)
    write_tasks(tasks := folder / "tasks")
    figures = json.loads(tessera(*asked, "--grant", grant, "--tasks", "choice", "--include-path", tasks))
    assert cluster.report("served")["evaluations"] == figures
    tessera("export", sealed, folder / "export", "--request", request)
    (pending,) = pending_requests()
    for key in "ab":
        tessera("trustee", "approve", key, request, "--request", pending.code, "--out", folder / key)
    tessera("export", sealed, folder / "export", "--approval", folder / "a", folder / "b")
    # The texts are longer than the model's 16 positions, of which `tessera eval` keeps two free.
    expected = harness_scores(tasks, tasks=["choice"], pretrained=str(folder / "export"), max_length=14)
    assert {(one["task"], one["metric"]): one["value"] for one in figures} == pytest.approx(expected, 1e-4)


@pytest.mark.usefixtures("local_datasets")
def test_a_sealed_run_answers_while_it_trains_and_is_then_served_with_two_ranks_and_a_guest(cluster, tmp_path):
    same = ["layout.stages=2", "layout.replicas=1", "codec.name=dense", "optimizer.schedule=constant"]
    sealed = [f"checkpoint.url={tmp_path / 'sealed'}", "checkpoint.trustees=[a,b,c]", "serve.while_training=true"]
    owner = cluster.start("simulate", *same, *sealed, *PACED, "train.steps=100000", run_id="answers")
    training, prompt = ServedRun(owner, cluster.bench), [104, 105, 32]
    assert training.wait(cluster.output / "answers")
    while committed(cluster.output, "answers") < 4:
        assert len(training.complete(prompt, 3).ids) == 3
    owner.send_signal(signal.SIGINT)
    owner.communicate(timeout=HANGS_S)
    losses = [step["loss"] for step in committed_steps(cluster.output, "answers")]
    reference = cluster.reference(*same, f"train.steps={len(losses)}", run_id="answers")
    assert losses == pytest.approx([step["loss"] for step in reference["steps"][: len(losses)]], abs=1e-5)

    ranks = "local.overrides=[{who: stage-0, tensor_parallel: 2}, {who: stage-1, threads: 2}]"
    with served(cluster.bench, "served", str(tmp_path / "sealed"), "layout.stages=2", ranks) as run:
        expected = run.complete(prompt, 12).ids
        asking = [*FORKED, "-m", "orchestrator", "ticket", "served", "--address", cluster.address]
        ticket = subprocess.check_output(asking, cwd=ROOT, text=True, timeout=HANGS_S).split()[2]
        here = [f"telemetry.output={tmp_path}", "telemetry.wandb=disabled", f"ray.address={cluster.address}"]
        joining, state = [*FORKED, "-m", "orchestrator", "join", ticket, *here], {"XDG_STATE_HOME": str(tmp_path)}
        guest = ServedRun(subprocess.Popen(joining, cwd=ROOT, env=os.environ | state), cluster.bench)
        cluster.started.append(guest.process)
        assert guest.wait(tmp_path / "served")
        run.until_all_answer(3)
        assert [answer.ids for answer in guest.complete_all([prompt] * 8, 12)] == [expected] * 8
        guest.options = {"guided_regex": "[ab]{3}"}
        assert set(guest.complete(prompt, 9).ids) <= set(b"ab")
        check_evaluation(cluster, tmp_path)
        run.process.send_signal(signal.SIGINT)
        wait_for(lambda: run.process.poll() is not None and guest.process.poll() is not None, "the end of both")
    assert (run.process.returncode, cluster.bench.count_orphans()) == (130, 0)
    assert main(["verify", str(cluster.output / "served")]) == 0

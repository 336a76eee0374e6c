"""Three labs pre-train with labs.yaml, each with its own copy of the corpus and its own disk, and steer the run."""

from __future__ import annotations

import json
import re
import shutil

import pytest

from benchmarks.testbed.loopback_club import loopback_club
from checkpoint.catalog import newest_good
from checkpoint.storage.store import Store
from orchestrator.environment.installation.run_configs import RUN_CONFIGS
from tests.ports import free_ports
from tests.system.conftest import HANGS_S

pytestmark = pytest.mark.system
TINY = [
    *("run_id=club", "model.preset=tiny-1.5m", "model.hidden_size=32", "model.intermediate_size=256"),
    *("model.num_layers=3", "model.vocab_size=256", "layout.stages=3", "data.holdout=0.05"),
    *("train.seq_len=32", "train.num_microbatches=2", "train.microbatch_size=2"),
    *("optimizer.warmup_steps=2", "serve.while_training=true"),
]
SLOWLY = "limits.compute_share=0.1"


def test_labs_evaluate_by_consent_and_end_their_run_with_a_decay_that_two_have_agreed_on(tmp_path, forking):
    (port,) = free_ports(1)
    with loopback_club({name: tmp_path / name for name in ("Olga", "Ada", "Bo")}, forking) as club:
        olga, ada, bo = club.friends
        (olga.folder / "text.txt").write_text(" ".join(f"The cook {n} has {n % 7} spoons." for n in range(3000)))
        (ada.folder / "held-out.txt").write_text("The cook 9001 has 6 spoons. " * 8)
        olga.run("tokenize", "text.txt", "shards")
        shutil.copytree(olga.folder / "shards", ada.folder / "copy")
        (bo.folder / "other.txt").write_text("Another text. " * 3000)

        def own(lab, source):
            return [f"data.source={source}", f"limits.state_dir={tmp_path}/disk-{lab.name}", SLOWLY]

        address = ["--address", f"127.0.0.1:{port}", "--port", str(port)]
        config = ["--config", str(RUN_CONFIGS / "labs.yaml")]
        olga.command = ["host", *config, "--name", "Olga", "--expect", "3", *address, *TINY, *own(olga, "shards")]
        olga.switch_on()
        club.wait(lambda: olga.has_said("tessera ticket"), "the host")
        club.invite(ada, *own(ada, "copy"), "telemetry.eval_tasks=[held-out.txt]", "telemetry.eval_every=5")
        club.invite(bo, *own(bo, "other.txt"))
        club.train_until(2)
        assert "is not the run's data" in bo.said() and "is not the run's data" not in ada.said()

        def evaluations():
            return json.loads(ada.said("outputs/joined/Ada/club/report.json") or "{}").get("evaluations")

        club.wait(evaluations, "an evaluation")
        assert olga.has_said("Ada may have")

        club.consents = False
        bo.shut_down()  # its job is back in the queue, so that its commands are those of a login node
        asked = olga.run("set", "club", "optimizer.decay_start=now", "train.steps=+6")
        assert "It needs 1 more" in asked
        code = re.search(r"Its code is (\S+)\.", asked)[1]
        assert code in bo.run("set", "club")
        bo.run("trustee", "approve", "--request", code)
        club.wait(lambda: ada.has_said("The trustees have agreed. The run gets"), "the consent")
        bo.switch_on()
        assert [lab.process.wait(HANGS_S) for lab in club.friends] == [0, 0, 0]

        first, last = map(int, re.search(r"From step (\d+): .*train.steps=(\d+)", ada.run("set", "club")).groups())
        assert last == first + 6 == len(club.steps())
        for lab in club.friends:
            assert not lab.has_said("This machine serves")
            assert not [path for path in lab.folder.rglob("*.distcp") if path.resolve().is_relative_to(lab.folder)]
            store = Store.open(str(tmp_path / f"disk-{lab.name}" / "club" / lab.name / "kept.checkpoints"))
            assert newest_good(store)[0].id.commit == last

        for lab in club.friends:
            lab.switch_on()
        club.await_version(1)
        assert (club.export(ada) / "model.safetensors").exists()

"""A guest joins a LoRA run whose model is in a folder of the owner."""

from __future__ import annotations

import json
import os
import signal
import subprocess

import pytest
import torch

from orchestrator.cli.main import main
from tests.sharding.pretrained.models import save_model
from tests.system.conftest import HANGS_S, ROOT, committed, committed_steps, wait_for
from tests.system.fork_server import FORKED

pytestmark = pytest.mark.system


def test_a_guest_gets_the_frozen_weights_from_a_replica(cluster, tmp_path):
    source = save_model(tmp_path / "model", "qwen3", torch.bfloat16, "20KB", num_hidden_layers=4, num_key_value_heads=2)
    same = [f"model.pretrained={source}", "model.lora_rank=2", "data.tokenizer=bytes", "optimizer.lr=0.003"]
    same += ["layout.stages=2", "layout.replicas=1", "layout.max_model_share=1", "codec.name=dense"]
    same += ["train.seq_len=16", "train.num_microbatches=4", "train.microbatch_size=2", "train.validate_every=0"]
    same += ["optimizer.schedule=constant", "optimizer.warmup_steps=0", "data.source=stdlib"]
    same += ["model.lora_alpha=8", "model.lora_targets=[q_proj,v_proj]"]
    paced = ["train.steps=100000", "emulate.allow=true", "emulate.tokens_per_s=300"]

    def tessera(*arguments):
        command = [*FORKED, "-m", "orchestrator", *arguments, "lora", "--address", cluster.address]
        return subprocess.check_output(command, cwd=ROOT, text=True, timeout=HANGS_S)

    owner = cluster.start("simulate", *same, *paced, run_id="lora")
    wait_for(lambda: committed(cluster.output, "lora") > 0, "the first step", of=owner)
    here = [f"telemetry.output={tmp_path}", "telemetry.wandb=disabled", f"ray.address={cluster.address}"]
    guest = subprocess.Popen(
        [*FORKED, "-m", "orchestrator", "join", tessera("ticket").split()[2], *here],
        cwd=ROOT,
        env={**os.environ, "XDG_STATE_HOME": str(tmp_path)},
        text=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )
    cluster.started.append(guest)
    with_guest = lambda: sum(len(step["counted"]) == 3 for step in committed_steps(cluster.output, "lora"))  # noqa: E731
    wait_for(lambda: with_guest() >= 5, "five steps with the guest", of=guest)
    status = tessera("status", "--json")
    assert [one["state"] for one in json.loads(status[status.index("{") :])["participants"]] == ["active"] * 3
    owner.send_signal(signal.SIGINT)
    owner.communicate(timeout=HANGS_S)
    output = " ".join(guest.communicate(timeout=HANGS_S)[0].split())
    assert "asks replicas for the weights of stage" in output and "has the frozen weights of its stage" in output
    assert source not in output
    losses = [step["loss"] for step in committed_steps(cluster.output, "lora")]
    reference = cluster.reference(*same, f"train.steps={len(losses)}", run_id="lora-reference")
    assert losses == pytest.approx([step["loss"] for step in reference["steps"][: len(losses)]], abs=1e-4)
    # Batches differ more than a few steps gain, so the control has the same ones.
    untrained = cluster.reference(*same, f"train.steps={len(losses)}", "optimizer.lr=1e-12", run_id="lora-untrained")
    assert sum(losses) < sum(step["loss"] for step in untrained["steps"][: len(losses)]) - 1e-3 * len(losses)
    assert main(["verify", str(cluster.output / "lora")]) == 0

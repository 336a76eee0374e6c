"""A user's program that has a Ray cluster of its own, and trains on it with a block that it defines itself."""

import json
import os
import runpy
import signal
import sys
import tempfile
import threading
from pathlib import Path

import psutil
import pytest
import ray

import tessera
from orchestrator.run.local.ray_privacy import private_api_server
from tests.api.test_calls import TINY, surroundings

runpy.run_path(str(Path(__file__).parents[2] / "examples" / "own_block.py"))
CONFIG = TINY | {"model.block": "moe", "checkpoint.url": "kept", "emulate": {"allow": True, "tokens_per_s": 300}}


def main() -> None:
    before, threads = surroundings(), set(threading.enumerate())
    seen: list[int] = []

    def interrupt(step: tessera.Step) -> None:
        seen.append(step.number)
        if step.number == 2:
            threading.Timer(0, os.kill, [os.getpid(), signal.SIGINT]).start()

    with pytest.raises(KeyboardInterrupt):
        tessera.train(CONFIG, {"train.steps": 1000}, callbacks=interrupt)
    events: list[tessera.Event] = []
    watcher = tessera.Callback()
    watcher.on_event = events.append
    checkpoints: list[tessera.Checkpoint] = []
    watcher.on_checkpoint = checkpoints.append
    more = {"train.steps": max(seen) + 5, "checkpoint.resume": "kept", "layout.stages": 1}
    result = tessera.train(CONFIG, more, callbacks=watcher)
    assert result.outcome == "finished" and result.steps[0].number > 2, "it goes on from the last checkpoint"
    assert any("resum" in event.detail.lower() for event in events)
    (manifest, *_) = Path(result.checkpoint).glob("*/manifest.json")
    assert f"block_hash: {result.report['config']['model']['block_hash']}" in json.loads(manifest.read_text())["config"]
    assert [(one.step, one.store) for one in checkpoints] == [(result.steps[-1].number, result.checkpoint)]
    assert "class MixtureOfExperts" in (tessera.export(checkpoints[0].path, "model") / "block.py").read_text()

    assert ray.get(ray.remote(lambda: 7).remote()) == 7 and not ray.util.list_named_actors(all_namespaces=True)
    assert surroundings() == before and set(threading.enumerate()) <= threads
    assert not [one for one in psutil.Process().children() if "tessera.worker" in " ".join(one.cmdline())]


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        with private_api_server(Path(folder)):
            options = {"object_store_memory": 100 << 20, "_temp_dir": folder, "_node_ip_address": "127.0.0.1"}
            ray.init(include_dashboard=False, log_to_driver=False, logging_level="ERROR", **options)
        try:
            main()
        finally:
            ray.shutdown()
    sys.stdout.write("done\n")

"""Three participants tune Llama-3.1-8B's shape in NF4, export the adapter and serve it. It takes 21 GB of disk."""

from __future__ import annotations

import argparse
import math
import subprocess
import sys
import time
from pathlib import Path

from benchmarks.large.runs import Usage, finished_run, lora_settings, own_cluster
from benchmarks.large.shapes import shape_of, write_model
from benchmarks.serve.served_run import served
from benchmarks.testbed.cluster import step_durations
from sharding.pretrained.stored import stored_tensors

SHORT = ("data.tokenizer=bytes", "layout.stages=3", "train.steps=2", "train.num_microbatches=2", "train.seq_len=32")
TIME_OUTS = ("overdue", "slow", "dead")
"""These kinds of events say that a wait has expired."""


def measure(folder: Path, options: argparse.Namespace, **sizes: int) -> dict[str, float]:
    """Return the memory of all processes, Ray's among them, and how long each part takes."""
    model = write_model(folder / "model", shape_of("llama-3.1-8b", **sizes))
    store = str(folder / "checkpoints")
    with Usage() as usage, own_cluster(folder) as cluster:
        began = time.time()
        report = finished_run(cluster, lora_settings(folder, model, *SHORT, f"checkpoint.url={store}"), "trained")
        export = [sys.executable, "-m", "orchestrator", "export", store, str(folder / "adapter"), "--adapter"]
        subprocess.run(export, check=True)
        with served(cluster, "served", store, "layout.stages=3") as run:
            answer = run.complete(list(b"Hello"), 2)
        reports = report, cluster.read_report("served")
    warnings = [one["sentence"] for each in reports for one in each["incidents"] if one["severity"] != "info"]
    time_outs = [one["detail"] for each in reports for one in each["events"] if one["kind"] in TIME_OUTS]
    sys.stderr.writelines(f"{line}\n" for line in warnings + time_outs)
    adapter = stored_tensors(folder / "adapter" / "adapter_model.safetensors")
    return {
        "peak_memory_gb_8b": usage.peak_bytes / 1e9,
        "peak_resident_gb_8b": usage.peak_resident_bytes / 1e9,
        "time_outs_8b": len(time_outs),
        "warnings_8b": len(warnings),
        **{f"loss_{number}_8b": step["loss"] for number, step in enumerate(report["steps"][:2], 1)},
        "first_commit_s_8b": report["steps"][0]["time"] - began,
        "second_step_s_8b": step_durations(report, skip=0)[0],
        "adapter_parameters_8b": sum(math.prod(one.shape) for one in adapter.values()),
        "served_tokens_8b": len(answer.ids),
        "core_minutes_8b": usage.processor_s(began, time.time()) / 60,
    }

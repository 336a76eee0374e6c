"""Published weights in a real mesh: tuned through a kill, exported, and served in another layout."""

from __future__ import annotations

import argparse
from pathlib import Path

from benchmarks.families import plain
from benchmarks.families.chain import Chain
from benchmarks.families.equality import relative_error
from benchmarks.finetune.peer import batch_of
from benchmarks.finetune.text import MODEL, write_prose
from benchmarks.serve.served_run import served
from benchmarks.testbed.cluster import BenchCluster, bench_cluster
from orchestrator.artifacts.export.export import export_model
from orchestrator.artifacts.export.saved_model import open_saved_model
from orchestrator.config.loading import load
from orchestrator.data.samples.source import OpenTokens
from orchestrator.run.preparation.resolve import resolve_config

MODELS = {"gpt2": "openai-community/gpt2", "smollm2": MODEL}
SETTINGS = (
    *(
        "model.implementation=transformers",
        "model.lora_rank=8",
        "model.lora_alpha=8",
        "model.lora_targets=all-linear",
        "optimizer.lr=0.001",
    ),
    *("layout.stages=2", "layout.replicas=2", "layout.max_model_share=0.6", "codec.name=dense", "local.threads=1"),
    *("train.steps=5", "train.num_microbatches=4", "train.microbatch_size=1", "train.seq_len=32"),
    *("train.validate_every=0", "telemetry.wandb=disabled", "telemetry.progress=lines", "local.device=cpu"),
)
KILL = "faults=[kill stage-1/0 at step 2 backward]"
ANSWER_TOKENS = 16


def measure(folder: Path, options: argparse.Namespace) -> dict[str, float]:
    """Return the differences to the same training by transformers and peft."""
    figures: dict[str, float] = {}
    text = write_prose(folder)
    with bench_cluster() as cluster:
        for name, source in MODELS.items():
            settings = [*SETTINGS, f"model.pretrained={source}", f"data.source={text}"]
            figures |= {f"{name}_{key}": one for key, one in _of_model(cluster, settings, folder / name).items()}
    return figures


def _of_model(cluster: BenchCluster, settings: list[str], folder: Path) -> dict[str, float]:
    store = str(folder / "store")
    config = resolve_config(load(None, settings))
    report = cluster.run("simulate", [*settings, KILL, f"checkpoint.url={store}"], folder.name)
    tokens = OpenTokens(config.data, config.train)()
    microbatches = range(config.train.num_microbatches)
    steps = [[batch_of(tokens.microbatch(step, index)) for index in microbatches] for step in range(config.train.steps)]
    ids = steps[0][0][0]
    with served(cluster, f"{folder.name}-served", store, "layout.stages=3") as run:
        answer = run.complete(ids[0, :8].tolist(), ANSWER_TOKENS).ids

    export_model(Chain(config).saved(folder / "start"), folder / "first adapter", adapter=True)
    theirs = plain.with_adapter(config.model.pretrained, folder / "first adapter")
    untrained = plain.logits_of(theirs, ids)
    losses = plain.plain_losses(theirs, config.optimizer, steps)
    trained = plain.logits_of(theirs, ids)
    wanted = plain.greedy(theirs, ids[0, :8].tolist(), ANSWER_TOKENS)
    export_model(open_saved_model(store), folder / "merged")
    return {
        "kills": sum(event["kind"] == "fault" for event in report["events"]),
        "loss_error": max(abs(step["loss"] - loss) for step, loss in zip(report["steps"], losses, strict=True)),
        "export_error": relative_error(plain.logits_of(plain.whole_model(folder / "merged"), ids), trained),
        "export_error_without_learning": relative_error(untrained, trained),
        "other_served_tokens": sum(one != other for one, other in zip(answer, wanted, strict=True)),
    }

"""A sweep with Ray Tune. Run it on a Ray cluster with `python ray_tune.py [section.key=value ...]`."""

import sys
from pathlib import Path

import ray
from ray import tune

import tessera

CONFIG = {
    "model": {"num_layers": 2},
    "train": {"steps": 40, "seq_len": 32},
    "layout": {"stages": 1, "replicas": 1},
    "telemetry": {"output": Path("outputs").absolute()},  # Tune runs each trial in a temporary folder
}


def trial(settings: dict[str, float], overrides: list[str]) -> None:
    """Train once. If a scheduler ends the trial early, its run stops with a last checkpoint."""
    tessera.train(CONFIG | settings, overrides, callbacks=lambda step: tune.report({"loss": step.loss}))


if __name__ == "__main__":
    ray.init("auto")
    # A trial only watches. Its participants reserve their own CPUs and GPUs, so it must leave them free.
    trainable = tune.with_resources(tune.with_parameters(trial, overrides=sys.argv[1:]), {"cpu": 0.01})
    results = tune.Tuner(
        trainable,
        param_space={"optimizer.lr": tune.grid_search([1e-5, 3e-3])},
        tune_config=tune.TuneConfig(metric="loss", mode="min", max_concurrent_trials=2),
        run_config=tune.RunConfig(storage_path=str(Path("outputs").absolute())),
    ).fit()
    print(f"The best of {len(results) - results.num_errors} trials has {results.get_best_result().config}.")

"""A Ray Dataset as the source of a run. Run it on a Ray cluster with `python ray_data.py [section.key=value ...]`."""

import sys

import ray

import tessera

CONFIG = {
    "data": {"source": "part:squares", "field": "text"},
    "model": {"num_layers": 2},
    "train": {"steps": 40, "seq_len": 32},
    "layout": {"stages": 1, "replicas": 1},
}


def as_text(row: dict[str, int]) -> dict[str, str]:
    """Ray runs this on the cluster, as it would any cleaning or filtering."""
    return {"text": f"{row['id']} squared is {row['id'] ** 2}."}


if __name__ == "__main__":
    ray.init("auto")
    squares = ray.data.range(20_000).map(as_text)  # or ray.data.read_parquet("s3://...")
    tessera.register("source", "squares", lambda: squares)
    result = tessera.train(CONFIG, sys.argv[1:])
    print(f"The loss fell from {result.losses[0]:.2f} to {result.losses[-1]:.2f} on {squares.count():,} rows.")

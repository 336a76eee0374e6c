"""A custom source of documents: sums that are made up. Run it with `python own_source.py [section.key=value ...]`."""

import random
import sys
from collections.abc import Iterator

import tessera


@tessera.register("source", "sums")
def sums() -> Iterator[str]:
    """Yield texts. A source may instead yield conversations (lists of messages), or sequences of token ids."""
    numbers = random.Random(0)
    for _ in range(20_000):
        first = numbers.randrange(10_000)
        second = numbers.randrange(10_000)
        yield f"{first}+{second}={first + second}"


CONFIG = {
    "data": {"source": "part:sums"},
    "model": {"num_layers": 2},
    "train": {"steps": 40, "seq_len": 32},
    "layout": {"stages": 2, "replicas": 1, "max_model_share": 0.6},
}

if __name__ == "__main__":
    result = tessera.simulate(CONFIG, sys.argv[1:])
    print(f"The loss fell from {result.losses[0]:.2f} to {result.losses[-1]:.2f}. Report: {result.folder}")

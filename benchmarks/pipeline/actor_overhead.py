"""The overhead of the actors: throughput of a link between two of them, and the cost of a call to a shard.

`scripts/bench pipeline` runs this in a separate process with its own Ray cluster. It prints one line of JSON.
"""

from __future__ import annotations

import dataclasses
import json
import sys
import tempfile
from pathlib import Path
from statistics import median
from typing import Any

from orchestrator.run.local.local_cluster import LocalCluster
from orchestrator.run.local.ray_privacy import use_token

TENSOR_BYTES = 16 << 20
REPEATS = 12


def _open_pair(config: Any) -> list[Any]:
    import ray

    from actors.transport.security.identity import Owner
    from benchmarks.link_actor import LinkActor
    from orchestrator.run.participants.specs import initial_specs

    specs = initial_specs(config)
    actors = [LinkActor.remote(spec) for spec in specs]  # type: ignore[attr-defined]
    opened = ray.get([actor.open.remote() for actor in actors])
    with tempfile.TemporaryDirectory() as folder:
        owner = Owner.create(Path(folder) / "owner")
        pairs = [
            (owner.issue(key, spec.name, config.run_id), owner.ca_pem)
            for spec, (_, key) in zip(specs, opened, strict=True)
        ]
    addresses = ray.get([actor.listen.remote(*pair) for actor, pair in zip(actors, pairs, strict=True)])
    peers = [(peer, spec.name, address) for spec, (peer, _), address in zip(specs, opened, addresses, strict=True)]
    ray.get([actor.join.remote(peers) for actor in actors])
    return actors


def main() -> None:
    """Print the figures."""
    use_token()
    from orchestrator.config.loading import load

    config = load(
        None,
        [
            "layout.stages=2",
            "layout.replicas=1",
            "layout.max_model_share=1",
            "run_id=bench",
            "codec.name=quantized",
            "consensus.check_share=0",
        ],
    )
    config = dataclasses.replace(config, model=dataclasses.replace(config.model, vocab_size=256))
    cluster = LocalCluster(dashboard=False, object_store_mb=256)
    try:
        import ray

        ray.init(address=cluster.address, log_to_driver=False, logging_level="ERROR")
        actors = _open_pair(config)
        ray.get(actors[0].send.remote(TENSOR_BYTES, 2))
        seconds = [ray.get(actors[0].send.remote(TENSOR_BYTES, 1)) for _ in range(REPEATS)]
        overhead = ray.get(actors[0].shard_round_trip.remote(1 << 19, 50))
        figures = {"link_mb_per_s": TENSOR_BYTES / 1e6 / median(seconds), "actor_overhead_ms_per_hop": overhead * 1000}
        ray.shutdown()
    finally:
        cluster.close()
    sys.stdout.write(json.dumps(figures) + "\n")


if __name__ == "__main__":
    main()

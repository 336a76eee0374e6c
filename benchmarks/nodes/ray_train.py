"""The controls: Ray Train's elastic trainer, and Ray Train with torchft. They train until they are killed.

Each finished step appends a line to a journal, with the fields that the benchmark reads from Tessera's.

    python -m benchmarks.nodes.ray_train ADDRESS FOLDER torchft|CHECKPOINT_INTERVAL TRAINING_AS_JSON MIN_NODES MAX_NODES
"""

from __future__ import annotations

import json
import os
import sys
import tempfile
import time
from datetime import timedelta
from pathlib import Path
from typing import Any

import ray
import ray.train
import ray.train.torch
import torch
from ray.train.v2.torch.torchft_config import TorchftConfig
from torch import nn

from benchmarks.nodes import workload
from benchmarks.nodes.workload import VOCABULARY, Training

BEST_SETTINGS = {
    "RAY_TRAIN_HEALTH_CHECK_INTERVAL_S": "0.2",  # 2 by default; a failure and a checkpoint wait for the next poll
    "RAY_TRAIN_WORKER_HEALTH_CHECK_TIMEOUT_S": "5",  # 600 by default
    "RAY_TRAIN_WORKER_GROUP_START_TIMEOUT_S": "1",  # 60 by default, which it spends on waiting for the dead node
    "TORCH_PROCESS_GROUP_SHUTDOWN_TIMEOUT_S": "1",  # 30 by default, which it spends on waiting for a frozen worker
}
RESIZE_INTERVAL_S = 1.0
"""60 by default. Ray Train asks for the cluster's size at most once a second."""
LIGHTHOUSE = {
    "bind": "127.0.0.1:0",
    "min_replicas": workload.MIN_NODES,
    "heartbeat_timeout_ms": 500,  # 5,000 by default; five heartbeats, and less than a step
    "join_timeout_ms": 10_000,  # for live workers only; below a step, a newcomer would displace one of them
    "quorum_tick_ms": 10,
}


class _Replica:
    """A transformer with matrices of the same size as Tessera's, and its optimizer."""

    def __init__(self, training: Training) -> None:
        torch.manual_seed(0)
        width = training.hidden_size
        # Two matrices of three times the width equal SwiGLU's three of twice the width.
        blocks = [
            nn.TransformerEncoderLayer(width, training.heads, 3 * width, dropout=0.0, batch_first=True)
            for _ in range(training.layers)
        ]
        self._training = training
        self._model = nn.Sequential(nn.Embedding(VOCABULARY, width), *blocks, nn.Linear(width, VOCABULARY))
        weights = list(self._model.parameters())
        sizes = [weight.numel() for weight in weights]
        # The gradients are views of one vector, as in DDP's buckets, so that an all-reduce needs no copy.
        self._gradient = torch.zeros(sum(sizes))
        for weight, part in zip(weights, self._gradient.split_with_sizes(sizes), strict=True):
            weight.grad = part.view_as(weight)
        self.optimizer = torch.optim.AdamW(weights, fused=True)

    def accumulate(self, microbatches: int) -> torch.Tensor:
        """Compute this worker's microbatches at the common pace, and return the gradient as one vector."""
        training = self._training
        self._gradient.zero_()
        for _ in range(microbatches):
            began = time.perf_counter()
            tokens = torch.randint(VOCABULARY, (training.microbatch_size, training.seq_len))
            loss = nn.functional.cross_entropy(self._model(tokens).flatten(0, 1), tokens.flatten())
            torch.autograd.backward(loss / training.microbatches)
            time.sleep(max(0.0, training.microbatch_s - (time.perf_counter() - began)))
        return self._gradient

    def state(self) -> dict[str, Any]:
        """Return the weights and the optimizer's state."""
        return {"model": self._model.state_dict(), "optimizer": self.optimizer.state_dict()}

    def load(self, state: dict[str, Any]) -> None:
        """Take what `state` has returned."""
        self._model.load_state_dict(state["model"])
        self.optimizer.load_state_dict(state["optimizer"])


def _note_step(journal: str, step: int, workers: int) -> None:
    with Path(journal).open("a") as file:
        file.write(json.dumps({"time": time.time(), "step": step, "workers": workers}) + "\n")


def elastic_loop(config: dict[str, Any]) -> None:
    """Train from the newest checkpoint. Ray Train starts this anew on all workers whenever their number changes."""
    context = ray.train.get_context()
    workers = context.get_world_size()
    is_first = context.get_world_rank() == 0
    training: Training = config["training"]
    replica = _Replica(training)
    step = 0
    if checkpoint := ray.train.get_checkpoint():
        with checkpoint.as_directory() as folder:
            saved = torch.load(Path(folder, "state.pt"))
        replica.load(saved)
        step = saved["step"]
    # The short timeout is for steps. It would be too short for workers that start at different times.
    group = torch.distributed.new_group(timeout=timedelta(seconds=60))
    assert isinstance(group, torch.distributed.ProcessGroup), "every rank is a member"
    torch.distributed.barrier(group)
    group.set_timeout(timedelta(seconds=training.collective_timeout_s))
    microbatches = len(range(context.get_world_rank(), training.microbatches, workers))
    while True:
        gradient = replica.accumulate(microbatches)
        torch.distributed.all_reduce(gradient, group=group)
        replica.optimizer.step()
        if is_first:
            _note_step(config["journal"], step, workers)
        step += 1
        if step % config["checkpoint_interval"]:
            continue
        with tempfile.TemporaryDirectory() as folder:
            if is_first:
                torch.save(replica.state() | {"step": step}, Path(folder, "state.pt"))
            ray.train.report({}, ray.train.Checkpoint.from_directory(folder) if is_first else None)


def torchft_loop(config: dict[str, Any]) -> None:
    """Train as one replica. The others repeat the step in which it dies, and its replacement gets their state."""
    import torchft
    from torchft.checkpointing.pg_transport import PGTransport

    training: Training = config["training"]
    replica = _Replica(training)
    timeout = timedelta(seconds=training.collective_timeout_s)
    group = torchft.ProcessGroupGloo(timeout=timeout)
    manager = torchft.Manager(
        pg=group,
        load_state_dict=replica.load,
        state_dict=replica.state,
        min_replica_size=workload.MIN_NODES,
        use_async_quorum=False,  # a worker must know the number of workers to take its share of the batch
        rank=0,
        world_size=1,
        replica_id=f"replica_{ray.train.get_context().get_world_rank()}",
        hostname="127.0.0.1",
        lighthouse_addr="http://127.0.0.1:" + os.environ["TORCHFT_LIGHTHOUSE"].rpartition(":")[2],
        checkpoint_transport=PGTransport(group, timeout=timeout, device=torch.device("cpu")),
    )
    while True:
        manager.start_quorum()
        step = manager.current_step()
        workers = manager.num_participants()
        gradient = replica.accumulate(training.microbatches // workers)
        manager.allreduce(gradient, reduce_op=torch.distributed.ReduceOp.SUM).wait()
        if manager.should_commit():
            replica.optimizer.step()
            if manager.participating_rank() == 0:
                _note_step(config["journal"], step, workers)


def main(address: str, folder: str, mode: str, training: str, min_nodes: str, max_nodes: str) -> None:
    """Run a trainer on the cluster at `address`."""
    os.environ.update(BEST_SETTINGS)
    ray.init(address, log_to_driver=False, runtime_env={"env_vars": BEST_SETTINGS | {"GLOO_SOCKET_IFNAME": "lo"}})
    from benchmarks.nodes import ray_train  # workers import the loops by name, which they cannot from `__main__`

    config: dict[str, Any] = {
        "journal": str(Path(folder, "metrics.jsonl")),
        "training": Training(**json.loads(training)),
    }
    if mode == "torchft":
        # With a range of sizes, Ray Train would restart the survivors. With a fixed size, it replaces only the dead.
        loop = ray_train.torchft_loop
        resources = {"CPU": 1.0, **workload.WORKER_NODE}
        scaling = ray.train.ScalingConfig(num_workers=workload.MAX_NODES, resources_per_worker=resources)
        backend = TorchftConfig(lighthouse_kwargs=LIGHTHOUSE, backend="gloo")
    else:
        loop = ray_train.elastic_loop
        # With a fixed size, it restarts on a spare node without waiting for its coordinator's next look.
        sizes = int(max_nodes) if min_nodes == max_nodes else (int(min_nodes), int(max_nodes))
        scaling = ray.train.ScalingConfig(num_workers=sizes, elastic_resize_monitor_interval_s=RESIZE_INTERVAL_S)
        backend = ray.train.torch.TorchConfig(backend="gloo")
        config["checkpoint_interval"] = int(mode)
    run = ray.train.RunConfig(
        storage_path=str(Path(folder, "kept")),
        failure_config=ray.train.FailureConfig(max_failures=-1),
        checkpoint_config=ray.train.CheckpointConfig(num_to_keep=2),
    )
    ray.train.torch.TorchTrainer(
        loop, train_loop_config=config, scaling_config=scaling, torch_config=backend, run_config=run
    ).fit()


if __name__ == "__main__":
    main(*sys.argv[1:])

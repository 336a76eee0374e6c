"""The controls: Ray Train's elastic trainer, and Ray Train with torchft. They train until they are killed.

Each finished step appends a line to a journal, with the fields that the benchmark reads from Tessera's.

    python -m benchmarks.nodes.ray_train ADDRESS FOLDER torchft|CHECKPOINT_INTERVAL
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

VOCABULARY = 256
COLLECTIVE_TIMEOUT_S = 3
"""Ends the wait for a frozen peer; the default is 30 minutes. It is two steps of two workers."""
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


def _model() -> nn.Module:
    """Return a transformer of about the size of Tessera's. The pace decides the speed, not the model."""
    torch.manual_seed(0)
    width = workload.HIDDEN_SIZE
    blocks = [
        nn.TransformerEncoderLayer(width, workload.HEADS, 2 * width, dropout=0.0, batch_first=True)
        for _ in range(workload.LAYERS)
    ]
    return nn.Sequential(nn.Embedding(VOCABULARY, width), *blocks, nn.Linear(width, VOCABULARY))


def _accumulate(model: nn.Module, workers: int) -> torch.Tensor:
    """Compute this worker's share of the batch at the common pace, and return the gradient as one vector."""
    model.zero_grad()
    for _ in range(workload.MICROBATCHES // workers):
        began = time.perf_counter()
        tokens = torch.randint(VOCABULARY, (workload.MICROBATCH_SIZE, workload.SEQ_LEN))
        loss = nn.functional.cross_entropy(model(tokens).flatten(0, 1), tokens.flatten())
        torch.autograd.backward(loss / workload.MICROBATCHES)
        time.sleep(max(0.0, workload.MICROBATCH_S - (time.perf_counter() - began)))
    return nn.utils.parameters_to_vector(weight.grad for weight in model.parameters() if weight.grad is not None)


def _update(model: nn.Module, optimizer: torch.optim.Optimizer, gradient: torch.Tensor) -> None:
    weights = list(model.parameters())
    for weight, part in zip(weights, gradient.split_with_sizes([weight.numel() for weight in weights]), strict=True):
        weight.grad = part.view_as(weight)
    optimizer.step()


def _note_step(journal: str, step: int, workers: int) -> None:
    with Path(journal).open("a") as file:
        file.write(json.dumps({"time": time.time(), "step": step, "workers": workers}) + "\n")


def elastic_loop(config: dict[str, Any]) -> None:
    """Train from the newest checkpoint. Ray Train starts this anew on all workers whenever their number changes."""
    context = ray.train.get_context()
    workers = context.get_world_size()
    is_first = context.get_world_rank() == 0
    model = _model()
    optimizer = torch.optim.AdamW(model.parameters())
    step = 0
    if checkpoint := ray.train.get_checkpoint():
        with checkpoint.as_directory() as folder:
            saved = torch.load(Path(folder, "state.pt"))
        model.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
        step = saved["step"]
    # The short timeout is for steps. It would be too short for workers that start at different times.
    group = torch.distributed.new_group(timeout=timedelta(seconds=60))
    torch.distributed.barrier(group)
    group.set_timeout(timedelta(seconds=COLLECTIVE_TIMEOUT_S))
    while True:
        gradient = _accumulate(model, workers)
        torch.distributed.all_reduce(gradient, group=group)
        _update(model, optimizer, gradient)
        if is_first:
            _note_step(config["journal"], step, workers)
        step += 1
        if step % config["checkpoint_interval"]:
            continue
        with tempfile.TemporaryDirectory() as folder:
            if is_first:
                state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}
                torch.save(state, Path(folder, "state.pt"))
            ray.train.report({}, ray.train.Checkpoint.from_directory(folder) if is_first else None)


def torchft_loop(config: dict[str, Any]) -> None:
    """Train as one replica. The others repeat the step in which it dies, and its replacement gets their state."""
    import torchft
    from torchft.checkpointing.pg_transport import PGTransport

    model = _model()
    optimizer = torch.optim.AdamW(model.parameters())

    def load(state: dict[str, Any]) -> None:
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])

    timeout = timedelta(seconds=COLLECTIVE_TIMEOUT_S)
    group = torchft.ProcessGroupGloo(timeout=timeout)
    manager = torchft.Manager(
        pg=group,
        load_state_dict=load,
        state_dict=lambda: {"model": model.state_dict(), "optimizer": optimizer.state_dict()},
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
        gradient = _accumulate(model, workers)
        manager.allreduce(gradient, reduce_op=torch.distributed.ReduceOp.SUM).wait()
        if manager.should_commit():
            _update(model, optimizer, gradient)
            if manager.participating_rank() == 0:
                _note_step(config["journal"], step, workers)


def main(address: str, folder: str, mode: str) -> None:
    """Run a trainer on the cluster at `address`."""
    os.environ.update(BEST_SETTINGS)
    ray.init(address, log_to_driver=False, runtime_env={"env_vars": BEST_SETTINGS | {"GLOO_SOCKET_IFNAME": "lo"}})
    from benchmarks.nodes import ray_train  # workers import the loops by name, which they cannot from `__main__`

    config: dict[str, Any] = {"journal": str(Path(folder, "metrics.jsonl"))}
    if mode == "torchft":
        # With a range of sizes, Ray Train would restart the survivors. With a fixed size, it replaces only the dead.
        loop = ray_train.torchft_loop
        resources = {"CPU": 1.0, **workload.WORKER_NODE}
        scaling = ray.train.ScalingConfig(num_workers=workload.MAX_NODES, resources_per_worker=resources)
        backend = TorchftConfig(lighthouse_kwargs=LIGHTHOUSE, backend="gloo")
    else:
        loop = ray_train.elastic_loop
        sizes = (workload.MIN_NODES, workload.MAX_NODES)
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

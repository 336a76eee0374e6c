"""A lab's stage at its real size on hollow cards, with HOLLOW_REAL_SIZE. All large tensors are zero."""

from __future__ import annotations

import ctypes
import io
import math
import os
import re
import sys
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from unittest import mock

import numpy as np

from actors.shards.memory_fit import most_in_flight, participant_memory
from actors.steps.shared import effects
from checkpoint.sealing.format.keys import PrivateKey
from checkpoint.storage.store import Store
from orchestrator.config.loading import load
from orchestrator.run.participants.specs import participant_spec

RUNS = Path(__file__).parents[4] / "cluster_configs" / "runs"
OWN = ("local.compile=false", "model.separator_id=128001")
"""The stub runs no compiled kernels, and there is no tokenizer to name the end of a document."""
COUNTERS = ("to_host", "to_card", "reduce", "reduce_scatter", "all_reduce", "all_gather", "broadcast", "send")
"""The bytes that a rank has copied over its card's bus, and given to each collective."""


def lab_spec(stage, settings, folder):
    """Return the participant of a stage of labs.yaml with these further settings. It seals its checkpoints."""
    spec = participant_spec(load([str(RUNS / "labs.yaml")], [*settings, *OWN]), "lab", stage, 0, folder)
    trustees = [str(PrivateKey(name).public) for name in ("north", "east", "south", "west")]
    sealed = replace(spec.checkpoint, url=f"{folder}/kept", trustees=trustees, owner=trustees[0])
    return replace(spec, checkpoint=sealed, needs=replace(spec.needs, gpus=1.0))


def node_spec(name, stage, folder):
    """Return the participant of a stage of a shipped config for nodes of eight cards."""
    config = load([str(RUNS / name)], ["local.device=cuda", "local.compile=false"])
    spec = participant_spec(config, "node", stage, 0, folder)
    return replace(spec, needs=replace(spec.needs, gpus=1.0))


class SparseFile(io.BufferedRandom):
    """Leaves a hole for zeros, so that a snapshot takes no room on the disk."""

    def __init__(self, path, mode):
        super().__init__(io.FileIO(path, "r+"))

    def write(self, data):
        if len(data) % 8 or np.frombuffer(data, np.uint64).max():
            return super().write(data)
        self.seek(len(data), os.SEEK_CUR)
        return len(data)


def host_bytes(field):
    (line,) = (line for line in Path("/proc/self/status").read_text().splitlines() if line.startswith(field))
    return 1024 * int(line.split()[1])


class Rank:
    def __init__(self, rank, spec):
        from actors.shards.shard import Shard
        from sharding.engine.engine import StageEngine
        from sharding.engine.spec import EngineSpec
        from sharding.sections import Sections

        self.stub = ctypes.CDLL(os.environ["LD_PRELOAD"])
        self.stub.hollow_bytes.restype = self.stub.hollow_peak.restype = ctypes.c_long
        self.spec = spec
        self.found = {}
        place = {"stage": spec.stage, "rank": rank, "rendezvous": os.path.abspath("rendezvous")}
        needs = {"in_flight": most_in_flight(spec), "needed_memory": participant_memory(spec)}
        with self.phase("build"):
            self.engine = StageEngine(EngineSpec(**Sections.taken_from(spec, local=spec.shard_local), **place, **needs))
        self.shard = Shard(spec, rank, self.engine)
        self.labels = np.zeros((spec.train.microbatch_size // spec.local.row_ranks, spec.train.seq_len), np.int32)

    def counters(self):
        return {name: self.stub.hollow_bytes(name.encode()) for name in COUNTERS}

    @contextmanager
    def phase(self, name):
        """Note what a block has moved, and the peaks of both memories up to its end."""
        before = self.counters()
        yield
        found = self.found[name] = {counter: count - before[counter] for counter, count in self.counters().items()}
        # The libraries' files are in memory once for all ranks, and Linux can drop them.
        found["host_peak"] = host_bytes("VmHWM") - host_bytes("RssFile")
        found["card_peak"] = self.stub.hollow_peak()
        sys.stderr.write(f"{name}: {found}\n")

    def message(self, codec):
        """Return a microbatch as a neighbouring stage sends it."""
        import torch

        shape = (*self.labels.shape, self.spec.model.hidden_size)
        return codec.encode(torch.zeros(shape, dtype=torch.bfloat16, device="cuda"), self.engine._codecs.known(None))

    def input(self):
        return self.message(self.engine._codecs.before.forward) if self.spec.stage.index else self.labels

    def passes(self, step):
        """Compute as many microbatches as the stage has in flight, and then one more."""
        engine, codecs = self.engine, self.engine._codecs
        keys = [(step, index) for index in range(most_in_flight(self.spec) + 1)]
        if self.spec.stage.head:
            x = self.input()
            for key in keys[:2]:
                engine.loss(key, x, self.labels, 1.0)
                engine.finish_weight_gradients(key)
            return
        gradient = self.message(codecs.after.backward)
        x = self.input()
        for together in (keys[:-1], keys[-1:]):
            for key in together:
                engine.forward(key, x, keep=True, labels_BT=self.labels)
            for key in together:
                engine.backward(key, gradient)
                engine.finish_weight_gradients(key)

    def update(self, step):
        kept = self.shard.execute(effects.ExportGradient(step, step, alone=True)).values
        self.shard.execute(effects.ApplyUpdate(step, kept, 1.0))

    def validate(self):
        if self.spec.stage.head:
            self.engine.evaluate(self.input(), self.labels)
        else:
            self.engine.forward((1, 0), self.input(), keep=False, labels_BT=self.labels)

    def step(self):
        with self.phase("passes"):
            self.passes(0)
        with self.phase("update"):
            self.update(0)
        with self.phase("validation"):
            self.validate()
        self.stub.hollow_clear_large_memory()

    def run(self):
        from checkpoint.states import joint_state_file

        self.step()
        saves = [effects.SaveSnapshot(0, 1), effects.SavePart(0, 1, 0, 1)]
        stored = []
        with (
            mock.patch.object(joint_state_file, "open", SparseFile, create=True),
            mock.patch.object(Store, "create", lambda store, path, data: stored.append(len(data))),
        ):
            with self.phase("save"):
                for save in saves:
                    self.shard.execute(save)
            with self.phase("next passes"):  # beside the writers, and now with the optimizer's state
                self.passes(1)
                answers = [self.shard.finish(save) for save in saves]
        with self.phase("restore"):
            answers.append(self.shard.execute(effects.LoadSnapshot(0, 1)))
        return self.found | {
            "answers": [type(answer).__name__ + getattr(answer, "reason", "") for answer in answers],
            "stored": sum(stored),
            "state": sum(4 * math.prod(one.shape) for one in self.engine.state_inventory()),
            "is_whole": self.engine.sums.is_whole,
            "slower": self.engine.slower_way,
        }


@contextmanager
def other_expert_ranks(ranks):
    """Stand in for what rank 0 learns from the other expert parallel ranks: what they hold, and what they send.

    No kernel computes a routing, so the counts are those that uniform routers give on average.
    """
    import torch

    from sharding.parallel.pieces import Piece
    from sharding.parallel.token_exchange import ExpertPlacement

    def layout(own, world_size, device):
        experts = {name: found for name in own if (found := re.fullmatch(r"(.*experts\..*)\.(\d+)\.weight", name))}
        per_rank = (1 + max(int(found[2]) for found in experts.values())) // ranks
        pieces = {name: [piece] * world_size for name, piece in own.items()}
        for name, found in experts.items():
            pieces[name] = [Piece()] * world_size
            pieces[name][int(found[2]) // per_rank] = own[f"{found[1]}.0.weight"]
        return pieces

    routed = ExpertPlacement.routed
    to_list = torch.Tensor.tolist

    def routed_evenly(placement, compute, x, chosen, weights):
        tokens, choices = chosen.shape
        experts = placement.held[-1].stop
        missing = math.comb(experts - len(placement.own), choices) / math.comb(experts, choices)
        sizes = [[[round(tokens * (1 - missing))] * ranks, [tokens * choices // ranks] * ranks]] * 2

        def counts(tensor):
            return sizes if tensor.shape == (2, 2, ranks) else to_list(tensor)

        with mock.patch("torch.Tensor.tolist", counts):
            return routed(placement, compute, x, chosen, weights)

    with (
        mock.patch("sharding.engine.named_state.gather_layout", layout),
        mock.patch("sharding.engine.slice_sums.gather_layout", layout),
        mock.patch.object(ExpertPlacement, "routed", routed_evenly),
    ):
        yield


def other_copies():
    """Keep the stub from saying that all copies have rank 0's master weights, which would get its gradient each."""

    def layout(own, world_size, device):
        from sharding.parallel.pieces import Piece

        return {name: [piece, *[Piece()] * (world_size - 1)] for name, piece in own.items()}

    return mock.patch("sharding.engine.named_state.gather_layout", layout)


def step_alone(spec):
    """Return what `_step_alone` finds, with stand-ins for the other ranks."""
    ranks = spec.local.expert_parallel
    with other_expert_ranks(ranks) if ranks > 1 else other_copies():
        return _step_alone(spec)


def _step_alone(spec):
    """Let rank 0 take a step with HOLLOW_ALONE, and the next passes, which have the optimizer's state beside them."""
    import torch

    def zeros(values, name, shape):  # drawing eight billion values would take two minutes
        return torch.zeros(tuple(shape), dtype=torch.bfloat16)

    with (
        mock.patch("sharding.model.initial_values.InitialValues.__call__", zeros),
        mock.patch("sharding.engine.device_choice.check_bus"),
        mock.patch("torch.distributed.Store.wait"),
        mock.patch("sharding.engine.engine.ParameterHash"),  # its ranks would meet over gloo
    ):
        built = Rank(0, spec)
    built.step()
    with built.phase("next passes"):
        built.passes(1)
    return built.found | {"is_whole": built.engine.sums.is_whole}


def run_rank(rank, spec):
    # Drawing two billion values takes each rank half a minute. Zeros touch the same memory.
    with mock.patch("torch.Tensor.normal_", lambda tensor, **_: tensor.zero_()):
        built = Rank(rank, spec)
    return built.run()

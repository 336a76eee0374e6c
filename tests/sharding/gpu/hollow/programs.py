"""What the tests run on hollow cards. Kernels do nothing there, so no program may depend on a computed value.

Each imports torch only when it is called, since the order of imports is part of what some of them test.
"""

from __future__ import annotations

import ctypes
import gc
import importlib
import io
import json
import multiprocessing
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stdout
from multiprocessing.connection import wait
from pathlib import Path
from unittest import mock

import numpy as np

from orchestrator.config.loading import load

SMALL = [
    *("model.hidden_size=128", "model.num_layers=3", "model.num_heads=4", "model.num_kv_heads=2"),
    *("model.intermediate_size=256", "model.vocab_size=512", "layout.stages=3", "layout.replicas=1"),
    *("train.seq_len=32", "train.microbatch_size=2", "train.num_microbatches=3"),
    *("local.device=cuda", "local.compile=false"),
]
COLLECTIVES = ("all_reduce", "reduce", "reduce_scatter", "all_gather", "broadcast", "send")
NO_ROOM = "no-room"
"""Among the settings of `train`: the cards have no memory to spare."""


def trust_the_card():
    """Replace what reads the results of kernels before any work is done."""
    mock.patch("sharding.engine.device_choice.check_gpu").start()  # it would notice that its product is wrong
    # ZeRO 3 formats its parameters for a log. That loops over their finite values, whose number is garbage here.
    mock.patch("torch.Tensor.__repr__", lambda tensor, **_: f"tensor of {tuple(tensor.shape)}").start()


def counts():
    """Return this process's launches of kernels, and its calls of each collective."""
    stub = ctypes.CDLL(os.environ["LD_PRELOAD"])
    return {"launches": stub.hollow_launches()} | {name: stub.hollow_calls(name.encode()) for name in COLLECTIVES}


def on_ranks(count, function, *arguments):
    """Return `function(rank, *arguments)` of each rank, from forks that see one card each, as under Ray."""

    def main(rank):
        os.environ["CUDA_VISIBLE_DEVICES"] = str(rank)
        Path(f"rank-{rank}.json").write_text(json.dumps(function(rank, *arguments)))

    processes = [multiprocessing.get_context("fork").Process(target=main, args=(rank,)) for rank in range(count)]
    for process in processes:
        process.start()
    while running := [process.sentinel for process in processes if process.exitcode is None]:
        if any(process.exitcode for process in processes):
            break
        wait(running)
    if any(process.exitcode for process in processes):
        os._exit(1)  # the other ranks may wait for ever, and the test ends them
    return [json.loads(Path(f"rank-{rank}.json").read_text()) for rank in range(count)]


def train(*settings):
    """Take two steps with three stages on each rank. Return each rank's device, type, and counts within the steps."""
    trust_the_card()
    import sharding.engine.engine  # noqa: F401 (once for all ranks)

    config = load(None, [*SMALL, *(setting for setting in settings if setting != NO_ROOM)])
    return on_ranks(config.local.world_size, _train_rank, config, 0.0 if NO_ROOM in settings else 1.0)


def _train_rank(rank, config, memory_share):
    from sharding.engine.engine import StageEngine
    from sharding.engine.spec import EngineSpec
    from sharding.plan.partition import partition
    from sharding.sections import Sections

    place = {"rank": rank, "rendezvous": os.path.abspath("rendezvous"), "memory_share": memory_share}
    stages = partition(config.model, config.layout.stages)
    engines = [StageEngine(EngineSpec(**Sections.taken_from(config), stage=stage, **place)) for stage in stages]
    ids = np.zeros((config.train.microbatch_size // config.local.data_parallel, config.train.seq_len), np.int32)
    before = counts()
    for step in range(2):
        keys = [(step, index) for index in range(config.train.num_microbatches)]
        _passes(engines, keys, ids)
        _passes(engines, keys[:1], ids)  # a repeated microbatch
        for engine in engines:
            if step == 0:  # as with several replicas
                engine.apply(engine.export_gradient(), 1.0, step)
            else:
                engine.keep_gradient()
                engine.apply(None, 1.0, step)
            engine.parameter_hash()
    in_steps = {name: count - before[name] for name, count in counts().items()}
    for engine in engines:
        assert all(values.is_cpu for _, values in engine.named_state())
    return {"device": engines[0].computes_on.name, "type": engines[0].computes_on.compute_type, **in_steps}


def _passes(engines, keys, ids):
    """All microbatches are in flight before the first one returns."""
    inputs = dict.fromkeys(keys, ids)
    for engine in engines[:-1]:
        inputs = {key: engine.forward(key, x, keep=True) for key, x in inputs.items()}
    for key, x in inputs.items():
        gradient = engines[-1].loss(key, x, ids, 1.0).gradient
        for engine in reversed(engines[:-1]):
            gradient = engine.backward(key, gradient)
        for engine in engines:
            engine.finish_weight_gradients(key)


def lab_stage(stage, *settings):
    """Take a stage of labs.yaml through a step, a validation, both saves and a restore; see `real_size`."""
    trust_the_card()
    import sharding.engine.engine  # noqa: F401 (once for all ranks)
    from tests.sharding.gpu.hollow.real_size import lab_spec, run_rank

    spec = lab_spec(int(stage), settings, os.path.abspath("lab"))
    return on_ranks(spec.local.world_size, run_rank, spec)


def node_stage(name, stage):
    """Take one rank of a stage of a shipped config through a step and a validation; see `real_size`."""
    trust_the_card()
    from tests.sharding.gpu.hollow.real_size import node_spec, step_alone

    return step_alone(node_spec(name, int(stage), os.path.abspath("node")))


def train_on_a_bus(deadline_s):
    """The same with two ranks, whose first collective has this deadline."""
    mock.patch("sharding.engine.process_group.FIRST_COLLECTIVE_S", float(deadline_s)).start()
    return train("local.data_parallel=2")


def doctor(deadline_s):
    """Return the exit code and the output of `tessera doctor --device`, without the trials that compare values."""
    from orchestrator.cli.main import main
    from orchestrator.run.doctor import bus_trial, device_proof

    vars(bus_trial).update(MESSAGE_BYTES=1 << 20, DEADLINE_S=float(deadline_s), SLOW_GBPS=1e-9)
    with mock.patch.object(device_proof, "results_of", return_value=[]), redirect_stdout(io.StringIO()) as output:
        code = main(["doctor", "--device"])
    return code, output.getvalue()


def users_tests(*steps):
    """Take these steps in one process, and return DeepSpeed's accelerator after each.

    A step is `import`, which imports DeepSpeed, or the device of a run of `tessera.testing`.
    """
    import tessera

    trust_the_card()
    tessera.register("source", "sums", lambda: (f"{a} + {b} = {a + b}" for a in range(50) for b in range(50)))
    config = {
        "model": {"hidden_size": 32, "num_layers": 2, "num_heads": 2, "num_kv_heads": 1, "intermediate_size": 64},
        "layout": {"stages": 2, "replicas": 1},
        "train": {"steps": 1, "seq_len": 16, "num_microbatches": 2, "microbatch_size": 2},
        "data": {"source": "part:sums", "tokenizer": "bytes"},
    }
    found = []
    for step in steps:
        before = counts()["launches"]
        if step != "import":
            try:
                tessera.testing.simulate(config | {"local": {"device": step}})
            except tessera.RunError as error:  # a hollow card's results may be no numbers, which nobody commits
                if step != "cuda" or "commit nothing" not in str(error):
                    raise
        has_launched = counts()["launches"] > before
        found.append([has_launched, importlib.import_module("deepspeed.accelerator").get_accelerator().device_name()])
    return found


def answer_one_token():
    """Let a tiny Gemma 2, whose attention is written with plain products, answer a prompt of one token."""
    from sharding.devices import need_no_c_compiler

    need_no_c_compiler()
    trust_the_card()
    from benchmarks.families.tiny_models import save_tiny_model
    from orchestrator.run.preparation.resolve import resolve_data
    from sharding.engine.spec import EngineSpec
    from sharding.generation.batch import Batch, NewSequence
    from sharding.generation.engine import ServingEngine
    from sharding.plan.partition import partition

    folder = save_tiny_model("gemma2", Path("gemma").absolute())
    Path("corpus.txt").write_text("".join(f"{number} is followed by {number + 1}.\n" for number in range(300)))
    settings = [f"model.pretrained={folder}", "model.lora_rank=4", "layout.stages=2", "local.device=cuda"]
    config = resolve_data(load(None, [*settings, "data.source=corpus.txt", "data.tokenizer=bytes", "train.seq_len=16"]))
    engine = ServingEngine(EngineSpec(model=config.model, stage=partition(config.model, 2)[0], local=config.local), {})
    before = counts()["launches"]
    engine.generate(Batch(0, (), (NewSequence(0, 1, 2),), ((0, 1),), np.array([5], np.int32), None))
    return counts()["launches"] - before


def load_compiler():
    """Return what is left for the first compiled kernel after the thread that loads the compiler."""
    import torch

    from sharding.engine import compilation

    with ThreadPoolExecutor(1) as thread:
        thread.submit(compilation.load_compiler).result()
    missing = [module for module in compilation.COMPILER_MODULES if module not in sys.modules]
    with mock.patch("hashlib.sha256", side_effect=AssertionError("it hashes again")):
        keys = [getattr(sys.modules[module], function)() for module, function in compilation.SOURCE_HASHES]
    return {"missing": missing, "has_keys": all(keys), "uses_card": torch.cuda.is_initialized()}


def differing_calls():
    """Let two ranks reduce different lengths."""
    import torch

    from sharding.engine.process_group import join_group

    def reduce(rank):
        join_group(rank, 2, os.path.abspath("rendezvous"), "cuda")
        torch.distributed.all_reduce(torch.empty(4 + rank, device="cuda"))

    return on_ranks(2, reduce)


def direct_links():
    """Let two participants pull from each other, abort their links, and do it again. Return what has arrived."""
    import torch

    from actors.shards.direct.links import RankLinks, RankSettings
    from actors.steps.shared.endpoints import Endpoint
    from sharding.accelerators import accelerator

    context = multiprocessing.get_context("fork")
    addresses, together = [context.SimpleQueue(), context.SimpleQueue()], context.Barrier(2)

    def pull(rank):
        mock.patch("torch.equal", return_value=True).start()  # a link's test reads the results of kernels
        vars(accelerator("cuda"))["identity"] = lambda: str(rank)
        links = RankLinks(RankSettings("127.0.0.1", b"secret", str(rank), "cuda", 60.0))
        links.offers.put(("values",), (torch.arange(4.0) + 10 * rank).cuda())
        addresses[1 - rank].put(links.address)
        peer, endpoint = str(1 - rank), Endpoint(1, (addresses[rank].get(),), b"secret")
        arrived = []
        for first in range(2):
            links.open(peer, endpoint, [0])[0].result()
            links.pull(peer, 0, ("values",), first, target := torch.empty(2, device="cuda")).result()
            arrived += target.tolist()
            together.wait()
            channels = list(links._channels)
            links.close(peer)
            assert all(channel._aborted.wait(60) for channel in channels)
            together.wait()
        return arrived, counts()["send"]

    return on_ranks(2, pull)


def mixed_devices():
    """Add a tensor of the host to one of the card."""
    import torch

    return (torch.empty(4, device="cuda") + torch.empty(4)).shape


if __name__ == "__main__":
    gc.set_threshold(500_000)  # the imports make a million objects that stay
    result = globals()[sys.argv[1]](*sys.argv[2:])
    Path(os.environ["HOLLOW_FOLDER"], "result.json").write_text(json.dumps(result))

"""Runs a function in new processes that have a pretended GPU. They are forked after the imports, which take seconds."""

from __future__ import annotations

import importlib
import multiprocessing
import tempfile
import traceback
from multiprocessing.connection import wait

from benchmarks.devices.pretended_gpu import Card, change_card
from benchmarks.testbed.forks import forks_with

PRELOADED = "tests.sharding.gpu.preloaded"
TIMEOUT_S = 900


class RankError(Exception):
    """A rank has failed; the text is its traceback."""


def on_gpus(function, *arguments, ranks=1, card=Card()):  # noqa: B008
    """Return `function(gpu, rank, rendezvous, *arguments)` of each rank. Each sees one card, as under Ray."""
    context = forks_with([PRELOADED])
    with tempfile.TemporaryDirectory() as folder:
        processes, waiting, results = [], {}, {}
        for rank in range(ranks):
            ours, theirs = context.Pipe(duplex=False)
            given = (theirs, card, function, rank, f"{folder}/rendezvous", *arguments)
            processes.append(context.Process(target=_rank, args=given, daemon=True))
            processes[-1].start()
            theirs.close()
            waiting[ours] = rank
        try:
            while waiting:
                ready = wait(list(waiting), TIMEOUT_S)
                assert ready, f"ranks {list(waiting.values())} hang"
                with ready[0] as pipe:
                    rank = waiting.pop(pipe)
                    results[rank], failure = pipe.recv()
                if failure:
                    raise RankError(failure)
        finally:
            for process in processes:
                process.kill()
                process.join()
            for pipe in waiting:
                pipe.close()
    return [results[rank] for rank in range(ranks)]


def _rank(pipe, card, function, *arguments):
    try:
        gpu = importlib.import_module(PRELOADED).GPU
        change_card(gpu, card)
        pipe.send((function(gpu, *arguments), ""))
    except Exception:
        pipe.send((None, traceback.format_exc()))
    wait([multiprocessing.parent_process().sentinel], TIMEOUT_S)  # the other ranks may still need this one

"""The figures of `bench serve`. All requests go through the HTTP gateway. Contenders take turns, as machines drift."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import pairwise
from typing import TypeVar

import psutil

from benchmarks.serve.peer import MODEL, OneStage, Transformers, chat_prompts, tiny_model
from benchmarks.serve.served_run import Completion, ServedRun, served
from benchmarks.testbed.cluster import BenchCluster

T = TypeVar("T")
TOKENS, STAGES, DELAY_MS = 48, 4, 20
KILLED_AFTER = 8
"""Tokens of an answer."""
REQUESTS, WARM_UP, CLIENTS = 2000, 200, 8


def _timed(work: Callable[[], T]) -> tuple[T, float]:
    began = time.perf_counter()
    return work(), time.perf_counter() - began


def _gaps(answer: Completion) -> list[float]:
    return [after - before for before, after in pairwise(answer.times)]


def speed(cluster: BenchCluster, repeats: int) -> dict[str, float]:
    """Return tokens/s with prompts included, ours over those of `generate`, with one client and with eight."""
    prompts, theirs, figures, equal = chat_prompts(), Transformers(), {}, list[bool]()
    with served(cluster, "speed", MODEL) as run:
        for name, batch in (("single_stream", prompts[:1]), ("throughput", prompts)):
            run.complete_all(batch, 2)
            theirs.generate(batch, 2)
            pairs = []
            for _ in range(repeats):
                answers, ours_s = _timed(partial(run.complete_all, batch, TOKENS))
                expected, theirs_s = _timed(partial(theirs.generate, batch, TOKENS))
                equal += [answer.ids == ids for answer, ids in zip(answers, expected, strict=True)]
                pairs.append((ours_s, theirs_s))
            ours_s, theirs_s = map(statistics.median, zip(*pairs, strict=True))
            figures[f"{name}_ratio"] = statistics.median(theirs_s / ours_s for ours_s, theirs_s in pairs)
            figures[f"{name}_tokens_per_s"] = len(batch) * TOKENS / ours_s
            figures[f"{name}_tokens_per_s_of_transformers"] = len(batch) * TOKENS / theirs_s
    return figures | {"equal_answers_share": statistics.mean(equal)}


def latency(cluster: BenchCluster, repeats: int) -> dict[str, float]:
    """Return the time of a token over that of its four links and of the whole model in one process."""
    prompt, alone, pairs = chat_prompts()[0], OneStage(), []
    with served(cluster, "latency", MODEL, f"emulate.delay_ms={DELAY_MS}") as run:
        for _ in range(repeats):
            token_s = statistics.median(_gaps(run.complete(prompt, TOKENS // 2)))
            pairs.append((token_s, alone.token_s(prompt, TOKENS // 2)))
    token_s, compute_s = map(statistics.median, zip(*pairs, strict=True))
    overhead = statistics.median(token_s / (STAGES * DELAY_MS / 1000 + compute_s) for token_s, compute_s in pairs)
    return {"latency_overhead": overhead, "token_ms_over_links": 1000 * token_s, "compute_ms": 1000 * compute_s}


def answer_with_kill(run: ServedRun, prompt: list[int], stage: int, tokens: int = TOKENS) -> Completion:
    """Return an answer in the middle of which the process of its replica of a stage is killed."""
    victims: list[psutil.Process] = []

    def kill(answer: Completion) -> None:
        if len(answer.ids) >= KILLED_AFTER and not victims:
            victims.append(run.participant(answer.routes[-1][stage]))
            victims[0].kill()

    answer = run.complete(prompt, tokens, kill)
    if answer.routes[0][stage] == answer.routes[-1][stage]:
        raise SystemExit(f"The answer has not left {answer.routes[0][stage]}, which was killed.")
    return answer


def failover(cluster: BenchCluster, repeats: int) -> dict[str, float]:
    """Return the longest pause of a stream. The last stage's replica may be the gateway's entry, too."""
    prompt = chat_prompts()[0]
    with served(cluster, "failover", MODEL, "layout.replicas=2") as run:
        run.until_all_answer(2 * STAGES)
        expected = run.complete(prompt, TOKENS).ids
        answers = [answer_with_kill(run, prompt, stage) for stage in (STAGES - 1, 1, 0)[:repeats]]
    equal = statistics.mean(answer.ids == expected for answer in answers)
    return {"failover_s": max(max(_gaps(answer)) for answer in answers), "equal_after_failover_share": equal}


def memory(cluster: BenchCluster, repeats: int) -> dict[str, float]:
    """Return the growth of the process that grows most: the driver with the gateway, a MeshActor or a shard."""

    def ask(number: int) -> None:
        prompt, hangs_up = [number % 1000 + 3] * (16 + number % 48), number % 2
        run.complete(prompt, 200 if hangs_up else 4, lambda answer: hangs_up)

    def after(requests: int) -> list[int]:
        with ThreadPoolExecutor(CLIENTS) as clients:
            list(clients.map(ask, range(requests)))
        return [process.memory_full_info().uss for process in processes]

    with served(cluster, "memory", tiny_model(cluster.folder / "tiny"), "layout.max_model_share=1") as run:
        processes = [psutil.Process(run.process.pid), *cluster.actors()]
        before, then = after(WARM_UP), after(REQUESTS)
    return {"memory_growth_ratio": max(late / early for early, late in zip(before, then, strict=True))}

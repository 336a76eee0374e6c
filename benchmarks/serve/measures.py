"""The figures of `bench serve`. All requests go through the HTTP gateway. Contenders take turns, as machines drift."""

from __future__ import annotations

import contextlib
import shutil
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from itertools import pairwise

import psutil
import torch
import transformers

from actors.inference.serving.draft_models import AUTO
from actors.inference.serving.requests import Request
from benchmarks.serve.llama_cpp import PROGRAM, llama_server, read_s, write_gguf
from benchmarks.serve.paced_drafts import PacedStages, Recorded
from benchmarks.serve.peer import (
    LARGER_MODEL,
    LARGEST_MODEL,
    MODEL,
    THREADS,
    OneStage,
    OnlyProducts,
    Transformers,
    chat_prompts,
    random_model,
    tiny_model,
)
from benchmarks.serve.served_run import Completion, ServedRun, served
from benchmarks.testbed.cluster import BenchCluster
from orchestrator.config.given import from_file
from orchestrator.environment.installation.run_configs import RUN_CONFIGS
from sharding.config import ModelConfig
from sharding.dtypes import DTYPES
from sharding.engine.device_choice import prepare_device
from sharding.generation.drafting import load_draft_model
from sharding.generation.products import Product
from sharding.local_config import LocalConfig
from sharding.pretrained.families import model_settings
from sharding.pretrained.files import commit_of
from sharding.sampling.rule import SamplingRule
from sharding.sampling.token_choice import choose_tokens

TOKENS = 48
STAGES = 4
DELAY_MS = 20
DRAFT_DELAY_MS = 25
MAX_DRAFTS = 8
KILLED_AFTER = 8
"""Tokens of an answer."""
REQUESTS = 2000
WARM_UP = 200
CLIENTS = 8
PLAIN: dict[str, object] = {"cache_prompt": False, "max_drafts": 0}
"""The same prompts are asked again and again, so a figure of plain speed must not profit from these."""


def _timed[T](work: Callable[[], T]) -> tuple[T, float]:
    began = time.perf_counter()
    return work(), time.perf_counter() - began


def _gaps(answer: Completion) -> list[float]:
    return [after - before for before, after in pairwise(answer.times)]


def speed(cluster: BenchCluster, repeats: int) -> dict[str, float]:
    """Return tokens/s with prompts included, ours over those of `generate`, with one client and with eight."""
    prompts = chat_prompts()
    theirs = Transformers()
    figures = {}
    equal = list[bool]()
    with served(cluster, "speed", MODEL) as run:
        run.options = PLAIN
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


def turns(cluster: BenchCluster, repeats: int) -> dict[str, float]:
    """Return the time to the first token of a chat's second turn over that of its first, which has 1,000 tokens."""
    prompts = chat_prompts()
    rounds = []

    def ask(prompt: list[int], **options: object) -> tuple[list[int], float]:
        began = time.perf_counter()
        answer = replace(run, options=options).complete(prompt, 8)
        return answer.ids, answer.times[0] - began

    with served(cluster, "turns", MODEL) as run:
        ask(prompts[0])
        for number in range(repeats):
            first = [100 + number, *(token for prompt in prompts * 4 for token in prompt)][:1000]
            answer, first_s = ask(first)
            second = [*first, *answer, *prompts[1][-20:]]
            cached, cached_s = ask(second)
            plain, plain_s = ask(second, **PLAIN)
            rounds.append((cached_s / first_s, plain_s / first_s, first_s, cached_s, cached == plain))
    *times, equal = zip(*rounds, strict=True)
    names = ("second_turn_ratio", "second_turn_ratio_without_cache", "first_turn_s", "second_turn_s")
    return dict(zip(names, map(statistics.median, times), strict=True)) | {
        "equal_with_cache_share": statistics.mean(equal)
    }


def _draft_request(number: int, prompts: list[list[int]]) -> Request:
    """Every third answer is sampled."""
    return Request(tuple(prompts[number % len(prompts)]), TOKENS, temperature=0.8 * (number % 3 == 2), seed=number)


def _ask(run: ServedRun, request: Request, max_drafts: int) -> Completion:
    options = PLAIN | {"max_drafts": max_drafts, "temperature": request.temperature, "seed": request.seed}
    return replace(run, options=options).complete(request.prompt, request.max_tokens)


def _computed_s(cluster: BenchCluster) -> float:
    """Return the processor time that all shards have had."""
    shards = [one for one in cluster.actors() if "ShardActor" in one.cmdline()[0]]
    return sum(one.cpu_times().user + one.cpu_times().system for one in shards)


def _draft_figures(
    cluster: BenchCluster, repeats: int, name: str, model: str, draft_model: str, *more: str
) -> dict[str, float]:
    """Ask `repeats` questions with and without drafts, in changing order.

    The other questions are then answered in one batch, which is cheap, for the acceptance and the paced stages.
    """
    prompts = chat_prompts()
    requests = [_draft_request(number, prompts) for number in range(max(repeats, len(prompts)))]
    answers: dict[int, list[Completion]] = {0: [], MAX_DRAFTS: []}
    seconds: dict[int, list[float]] = {0: [], MAX_DRAFTS: []}
    computed_s = {0: 0.0, MAX_DRAFTS: 0.0}
    settings = (f"emulate.delay_ms={DRAFT_DELAY_MS}", f"serve.draft_model={draft_model}", *more)
    with served(cluster, name, model, *settings) as run:
        run.complete(prompts[-1], 16)
        for number, request in enumerate(requests[:repeats]):
            for most in sorted(seconds, reverse=bool(number % 2)):
                before_s = _computed_s(cluster)
                answer, spent = _timed(partial(_ask, run, request, most))
                computed_s[most] += _computed_s(cluster) - before_s
                answers[most].append(answer)
                seconds[most].append(spent)
                sys.stderr.write(f"question {number} with up to {most} drafts: {spent:.1f} s\n")
        with ThreadPoolExecutor(len(prompts)) as clients:
            others = list(clients.map(lambda request: _ask(run, request, 0), requests[repeats:]))
    texts = [Recorded(request, tuple(one.ids)) for request, one in zip(requests, answers[0] + others, strict=True)]
    speedups = [plain_s / drafted_s for plain_s, drafted_s in zip(*seconds.values(), strict=True)]
    writing_s = {most: sum(sum(_gaps(one)) for one in found) for most, found in answers.items()}
    equal = [plain.ids == drafted.ids for plain, drafted in zip(*answers.values(), strict=True)]
    trips = sum(gap > DRAFT_DELAY_MS / 1000 for one in answers[MAX_DRAFTS] for gap in _gaps(one))
    source = MODEL if draft_model == AUTO else draft_model
    return {
        f"{name}_acceptance": _acceptance(source, [one for one in texts if not one.request.temperature]),
        f"{name}_speedup": sum(seconds[0]) / sum(seconds[MAX_DRAFTS]),
        f"{name}_speedup_range": max(speedups) - min(speedups),
        f"{name}_speedup_without_prompts": writing_s[0] / writing_s[MAX_DRAFTS],
        f"{name}_speedup_in_processor_time": computed_s[0] / computed_s[MAX_DRAFTS],
        f"{name}_speedup_paced": _paced_speedup(model, source, texts),
        f"{name}_tokens_per_trip": repeats * (TOKENS - 1) / trips,
        f"{name}_tokens_per_s": repeats * TOKENS / sum(seconds[MAX_DRAFTS]),
        f"equal_with_{name}s_share": statistics.mean(equal),
    }


def _paced_speedup(model: str, draft_model: str, texts: list[Recorded]) -> float:
    small = load_draft_model(draft_model, LocalConfig(device="cpu"))
    if small is None:
        raise SystemExit(f"{draft_model} cannot draft.")
    sizes = ModelConfig(**model_settings(model, commit_of(model, "")))
    stages = PacedStages(sizes, small, STAGES, DRAFT_DELAY_MS / 1000)
    return stages.seconds(texts, 0) / stages.seconds(texts, MAX_DRAFTS)


@torch.no_grad()
def _acceptance(draft_model: str, texts: list[Recorded]) -> float:
    """Return the share of the answers' tokens that transformers' form of a draft model would have chosen, too."""
    small = transformers.AutoModelForCausalLM.from_pretrained(draft_model, dtype=torch.float32)
    right = []
    for one in texts:
        prompt = one.request.prompt
        guessed = small(torch.tensor([prompt + one.answer])).logits[0, len(prompt) - 1 : -1].argmax(-1)
        right += (guessed == torch.tensor(one.answer)).tolist()
    return statistics.fmean(right)


def drafts(cluster: BenchCluster, repeats: int) -> dict[str, float]:
    """Return the speed with the drafts that club.yaml chooses over that without, with prompts, over links of 25 ms.

    Each stage has one thread. On shared cores, two would wait for each other in every pass, which flatters drafts.
    """
    shipped = from_file(str(RUN_CONFIGS / "club.yaml"))["serve.draft_model"]
    return _draft_figures(cluster, repeats, "draft", LARGEST_MODEL, str(shipped), "serve.threads=1")


def useless_drafts(cluster: BenchCluster, repeats: int) -> dict[str, float]:
    """Return the same for the 360M model, and a draft model of the same size with random weights."""
    return _draft_figures(cluster, repeats, "useless_draft", LARGER_MODEL, random_model(cluster.folder / "random"))


def sampling(cluster: BenchCluster, repeats: int) -> dict[str, float]:
    """Return the sampler's time with top-p, also for nearly equal logits, and that of torch's plain draw."""
    torch.set_num_threads(THREADS)
    flat = torch.randn(32, 152_000, generator=torch.Generator().manual_seed(0))
    rules = [SamplingRule(0.8, 0.9)] * 32
    peaked = 4 * flat
    figures = {}
    for name, logits in (("sampling_ms_per_token", peaked), ("flat_sampling_ms_per_token", flat)):
        times = [
            _timed(partial(choose_tokens, logits, rules, range(32 * n, 32 * n + 32)))[1] for n in range(5 * repeats)
        ]
        figures[name] = 1000 * statistics.median(times) / 32
    figures["multinomial_ms_per_token"] = 1000 * _timed(lambda: peaked.softmax(1).multinomial(1))[1] / 32
    waits = subprocess.check_output([sys.executable, "-m", "benchmarks.serve.device_waits"])
    return figures | {"gpu_waits_per_batch": float(waits.split()[-1])}


def llama_cpp(cluster: BenchCluster, repeats: int) -> dict[str, float]:
    """Return the speed of two stages over that of llama.cpp, if it is on the path, and over that of reading memory."""
    prompts = chat_prompts()
    nbytes = write_gguf(model := cluster.folder / "model.gguf")
    found: defaultdict[str, list[float]] = defaultdict(list)
    peer = llama_server(model) if shutil.which(PROGRAM) else contextlib.nullcontext()
    with peer as theirs, served(cluster, "two-stages", MODEL, "layout.stages=2") as run:
        run.options = PLAIN
        run.complete_all(prompts, 2)
        if theirs is None:
            sys.stderr.write(f"{PROGRAM} is not on the path, so nothing is compared with it.\n")
        else:
            theirs.generate(prompts, 2)
            sys.stderr.write(f"{PROGRAM} was built for: {' '.join(theirs.instructions) or 'it does not say'}.\n")
            found["llama_cpp_has_avx2"].append("AVX2" in theirs.instructions)
        for name, batch in (("single_stream", prompts[:1]), ("throughput", prompts)) * repeats:
            answers, ours_s = _timed(partial(run.complete_all, batch, TOKENS))
            found[f"{name}_tokens_per_s_in_two_stages"].append(len(batch) * TOKENS / ours_s)
            if len(batch) == 1:
                found["bandwidth_share"].append((least_s := read_s(nbytes)) / statistics.median(_gaps(answers[0])))
                found["token_ms_in_two_stages"].append(1000 * statistics.median(_gaps(answers[0])))
                found["memory_gb_per_s"].append(nbytes / least_s / 1e9)
            if theirs is not None:
                expected, theirs_s = _timed(partial(theirs.generate, batch, TOKENS))
                found[f"{name}_vs_llama_cpp"].append(theirs_s / ours_s)
                found[f"{name}_tokens_per_s_of_llama_cpp"].append(len(batch) * TOKENS / theirs_s)
                equal = (answer.ids[:16] == ids[:16] for answer, ids in zip(answers, expected, strict=True))
                found[f"{name}_begins_as_llama_cpp_share"].append(statistics.mean(equal))
    return {name: float(statistics.median(values)) for name, values in found.items()}


def large_stream(cluster: BenchCluster, repeats: int) -> dict[str, float]:
    """Return the time in which the cores read the 1.7B model's weights, over that of a token in two stages.

    The weights have the type that `local.dtype=auto` chooses on this processor.
    """
    torch.set_num_threads(THREADS)
    prompt = chat_prompts()[0]
    with torch.device("meta"):
        model = transformers.AutoModelForCausalLM.from_config(transformers.AutoConfig.from_pretrained(LARGEST_MODEL))
    wide = ModelConfig(hidden_size=model.config.hidden_size)
    dtype = prepare_device("cpu", LocalConfig(dtype="auto"), "fp32", wide, Product).compute_type
    size = getattr(torch, DTYPES[dtype].torch_name).itemsize
    nbytes = size * model.num_parameters()
    pairs = []
    with served(cluster, "large", LARGEST_MODEL, "layout.stages=2", f"local.dtype={dtype}") as run:
        run.options = PLAIN
        run.complete(prompt, 2)
        for _ in range(repeats):
            token_s = statistics.median(_gaps(run.complete(prompt, TOKENS // 2)))
            pairs.append((read_s(nbytes), token_s))
    return {
        "bandwidth_share_1_7b": statistics.median(least_s / token_s for least_s, token_s in pairs),
        "bytes_per_weight_1_7b": size,
        "token_ms_1_7b": 1000 * statistics.median(token_s for _, token_s in pairs),
    }


def token_profile(cluster: BenchCluster, repeats: int) -> dict[str, float]:
    """Return the milliseconds of a token, with more and more of what it takes to serve it."""
    prompt = chat_prompts()[0]
    alone = OneStage()
    products = OnlyProducts(alone.model)
    found: defaultdict[str, list[float]] = defaultdict(list)
    with served(cluster, "profile", MODEL, "layout.stages=2") as run:
        run.options = PLAIN
        for _ in range(3 * repeats):
            found["token_ms_reading"].append(read_s(products.nbytes))
            found["token_ms_products"].append(products.token_s(TOKENS // 2))
            found["token_ms_one_process"].append(alone.token_s(prompt, TOKENS // 2))
            found["token_ms_served"].append(statistics.median(_gaps(run.complete(prompt, TOKENS // 2))))
    return {name: 1000 * statistics.median(seconds) for name, seconds in found.items()}


def latency(cluster: BenchCluster, repeats: int) -> dict[str, float]:
    """Return the time of a token over that of its four links and of the whole model in one process."""
    prompt = chat_prompts()[0]
    alone = OneStage()
    pairs = []
    with served(cluster, "latency", MODEL, f"emulate.delay_ms={DELAY_MS}") as run:
        run.options = PLAIN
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
        prompt = [number % 1000 + 3] * (16 + number % 48)
        hangs_up = number % 2
        run.complete(prompt, 200 if hangs_up else 4, lambda answer: hangs_up)

    def after(requests: int) -> list[int]:
        with ThreadPoolExecutor(CLIENTS) as clients:
            list(clients.map(ask, range(requests)))
        return [process.memory_full_info().uss for process in processes]

    with served(cluster, "memory", tiny_model(cluster.folder / "tiny"), "layout.max_model_share=1") as run:
        processes = [psutil.Process(run.process.pid), *cluster.actors()]
        before = after(WARM_UP)
        then = after(REQUESTS)
    return {"memory_growth_ratio": max(late / early for early, late in zip(before, then, strict=True))}

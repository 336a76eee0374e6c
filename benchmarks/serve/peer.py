"""What serving is compared with: the whole model in this process, by transformers and by our own engine."""

from __future__ import annotations

import statistics
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import torch
import transformers

from sharding.config import ModelConfig
from sharding.engine.spec import EngineSpec
from sharding.generation.batch import Batch, BatchResult, NewSequence
from sharding.generation.engine import ServingEngine
from sharding.generation.products import Product
from sharding.local_config import LocalConfig
from sharding.plan.partition import whole_stage
from sharding.pretrained.families import model_settings
from sharding.pretrained.files import commit_of

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
LARGER_MODEL = "HuggingFaceTB/SmolLM2-360M-Instruct"
LARGEST_MODEL = "HuggingFaceTB/SmolLM2-1.7B-Instruct"
QUESTIONS = (
    "Why is the sky blue?",
    "Write a poem about a lighthouse.",
    "How does a bicycle stay upright?",
    "Give me a recipe for pancakes.",
    "Explain what a prime number is.",
    "Tell a story about a lost robot.",
    "What should I see in Lisbon?",
    "Describe how bees make honey.",
)
THREADS = min(len(psutil.Process().cpu_affinity()), psutil.cpu_count(logical=False) or 1)


class Transformers:
    """The model in fp32, on all cores."""

    def __init__(self, source: str = MODEL) -> None:
        torch.set_num_threads(THREADS)
        transformers.logging.disable_progress_bar()
        self._model: Any = transformers.AutoModelForCausalLM.from_pretrained(source, dtype=torch.float32)
        self._model.generation_config.eos_token_id = None

    def generate(self, prompts: Sequence[Sequence[int]], tokens: int) -> list[list[int]]:
        """Return the greedy answers of one batch, each of exactly so many tokens."""
        longest = max(map(len, prompts))
        ids = torch.tensor([[0] * (longest - len(one)) + list(one) for one in prompts])
        mask = torch.tensor([[0] * (longest - len(one)) + [1] * len(one) for one in prompts])
        texts = self._model.generate(ids, attention_mask=mask, do_sample=False, max_new_tokens=tokens, pad_token_id=0)
        answers: list[list[int]] = texts[:, longest:].tolist()
        return answers


def chat_prompts() -> list[list[int]]:
    """Return the questions in the model's chat template."""
    tokenizer: Any = transformers.AutoTokenizer.from_pretrained(MODEL)
    turns = [[{"role": "user", "content": question}] for question in QUESTIONS]
    texts = [tokenizer.apply_chat_template(one, add_generation_prompt=True, tokenize=False) for one in turns]
    return [tokenizer(text, add_special_tokens=False)["input_ids"] for text in texts]


def tiny_model(folder: Path) -> str:
    """Write a random model of four layers with the tokenizer of `MODEL`; return its folder."""
    sizes = {"hidden_size": 32, "intermediate_size": 48, "num_attention_heads": 2, "num_key_value_heads": 2}
    return random_model(folder, num_hidden_layers=4, head_dim=64, **sizes)


def random_model(folder: Path, **changes: int) -> str:
    """Write a model like `MODEL` with random weights; return its folder."""
    config = transformers.AutoConfig.from_pretrained(MODEL, **changes)
    transformers.logging.disable_progress_bar()
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(folder)
    transformers.AutoTokenizer.from_pretrained(MODEL).save_pretrained(folder)
    return str(folder)


class OneStage:
    """All layers in one shard: what a token costs without links, processes and a gateway."""

    def __init__(self) -> None:
        revision = commit_of(MODEL, "")
        model = ModelConfig(pretrained=MODEL, revision=revision, **model_settings(MODEL, revision))
        local = LocalConfig(device="cpu", threads=THREADS)
        self.model = model
        self._engine = ServingEngine(EngineSpec(model=model, stage=whole_stage(model), local=local), {})

    def token_s(self, prompt: Sequence[int], tokens: int) -> float:
        """Return the median time of a token."""
        opened = (NewSequence(0, len(prompt), len(prompt) + tokens),)
        ids = np.array(prompt, np.int32)
        ids = BatchResult.of(self._engine.generate(Batch(opened=opened, pieces=((0, len(ids)),), ids=ids))).values
        seconds = []
        for _ in range(tokens - 1):
            began = time.perf_counter()
            ids = BatchResult.of(self._engine.generate(Batch(pieces=((0, 1),), ids=ids))).values
            seconds.append(time.perf_counter() - began)
        self._engine.generate(Batch(freed=(0,)))
        return statistics.median(seconds)


class OnlyProducts:
    """The matrix products of one token, as a shard computes them, without anything between them."""

    def __init__(self, model: ModelConfig) -> None:
        width = model.hidden_size
        inner = model.intermediate_size
        qkv = (model.num_heads + 2 * model.num_kv_heads) * model.head_size
        layer = [(qkv, width), (width, model.num_heads * model.head_size), (2 * inner, width), (width, inner)]
        shapes = [*layer * model.num_layers, (model.vocab_size, width)]
        self.nbytes = sum(4 * outputs * inputs for outputs, inputs in shapes)
        self._calls = [
            Product(torch.ones(outputs, inputs)).bound(torch.ones(1, inputs), torch.empty(1, outputs))
            for outputs, inputs in shapes
        ]

    def token_s(self, tokens: int) -> float:
        """Return the median time of a token."""
        seconds = []
        for _ in range(tokens):
            began = time.perf_counter()
            for call in self._calls:
                call()
            seconds.append(time.perf_counter() - began)
        return statistics.median(seconds)

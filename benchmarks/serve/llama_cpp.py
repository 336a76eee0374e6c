"""llama.cpp's server with the same weights in fp32, and how fast the same cores can read memory."""

from __future__ import annotations

import contextlib
import json
import re
import socket
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from http.client import OK, HTTPConnection
from pathlib import Path
from typing import Any

import numpy as np
import torch
import transformers

from benchmarks.serve.peer import MODEL, QUESTIONS, THREADS
from benchmarks.serve.served_run import ANSWER_S

PROGRAM = "llama-server"


@dataclass(frozen=True)
class LlamaServer:
    """A running server."""

    port: int
    log: Path

    def ask(self, path: str, body: object = None) -> Any:
        """Return the answer to a request, or None if it is refused."""
        with contextlib.closing(HTTPConnection("127.0.0.1", self.port, timeout=ANSWER_S)) as connection:
            connection.request("POST" if body else "GET", path, json.dumps(body) if body else None)
            answer = connection.getresponse()
            return json.load(answer) if answer.status == OK else None

    def generate(self, prompts: Sequence[Sequence[int]], tokens: int) -> list[list[int]]:
        """Return the greedy answers, with one client for each prompt and without its prefix cache."""
        body = {"n_predict": tokens, "temperature": 0, "ignore_eos": True, "cache_prompt": False, "return_tokens": True}
        with ThreadPoolExecutor(len(prompts)) as clients:
            return list(clients.map(lambda ids: self.ask("/completion", body | {"prompt": ids})["tokens"], prompts))

    @property
    def instructions(self) -> list[str]:
        """The features of the processor that it was built for, as it says at its start."""
        said = [line for line in self.log.read_text(errors="replace").splitlines() if "system_info" in line]
        return re.findall(r"([A-Z][A-Z0-9_]+) = 1 ", "".join(said))


def write_gguf(path: Path) -> int:
    """Write `MODEL` in llama.cpp's format; return the bytes of its weights, all of which one token reads."""
    import gguf

    transformers.logging.disable_progress_bar()
    model = transformers.AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    config = model.config
    writer = gguf.GGUFWriter(path, "llama")
    writer.add_context_length(config.max_position_embeddings)
    writer.add_embedding_length(config.hidden_size)
    writer.add_feed_forward_length(config.intermediate_size)
    writer.add_block_count(config.num_hidden_layers)
    writer.add_head_count(config.num_attention_heads)
    writer.add_head_count_kv(config.num_key_value_heads)
    writer.add_layer_norm_rms_eps(config.rms_norm_eps)
    writer.add_rope_freq_base(config.rope_parameters["rope_theta"])
    bpe = json.loads(transformers.AutoTokenizer.from_pretrained(MODEL).backend_tokenizer.to_str())["model"]
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("smollm")
    writer.add_token_list(sorted(bpe["vocab"], key=bpe["vocab"].get))
    writer.add_token_merges([" ".join(pair) for pair in bpe["merges"]])
    writer.add_eos_token_id(config.eos_token_id)
    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.LLAMA, config.num_hidden_layers)
    for name, parameter in model.named_parameters():
        values = parameter.detach()
        if "q_proj" in name or "k_proj" in name:  # llama.cpp rotates neighbouring channels
            values = values.view(-1, 2, config.head_dim // 2, config.hidden_size).transpose(1, 2).reshape(values.shape)
        writer.add_tensor(names.get_name(name, try_suffixes=(".weight",)), values.numpy())
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return sum(parameter.nbytes for parameter in model.parameters())


@contextlib.contextmanager
def llama_server(model: Path) -> Iterator[LlamaServer]:
    """Start the server that is on the path, with a slot for each client."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        server = LlamaServer(free.getsockname()[1], model.with_suffix(".log"))
    options = f"--host 127.0.0.1 --port {server.port} -t {THREADS} -np {len(QUESTIONS)} -c 2048 -ngl 0".split()
    with (
        server.log.open("wb") as log,
        subprocess.Popen([PROGRAM, "-m", model, *options], stdout=log, stderr=log) as process,
    ):
        try:
            deadline = time.monotonic() + ANSWER_S
            while process.poll() is None and time.monotonic() < deadline:
                with contextlib.suppress(OSError):
                    if server.ask("/health"):
                        break
                time.sleep(0.5)
            else:
                raise SystemExit(f"{PROGRAM} does not answer:\n{server.log.read_text(errors='replace')[-2000:]}")
            yield server
        finally:
            process.kill()


def read_s(nbytes: int) -> float:
    """Return the shortest time in which all cores have read so many bytes, by a sum or by either kind of product."""
    torch.set_num_threads(THREADS)
    shape = (THREADS, nbytes // (4 * 1024 * THREADS), 1024)
    times = []
    memory = torch.from_numpy(np.ones(shape, np.float32))  # numpy takes huge pages, as a shard does
    row = torch.ones(THREADS, 1, memory.shape[1])
    column = torch.ones(THREADS, 1, 1024)
    reads: list[Callable[[], object]] = [memory.sum, lambda: row @ memory, lambda: column @ memory.mT]
    for read in reads * 3:
        began = time.perf_counter()
        read()
        times.append(time.perf_counter() - began)
    return min(times)

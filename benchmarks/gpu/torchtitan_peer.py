"""Trains a case with the `Trainer` of torchtitan 0.2.2, which is its last release for torch 2.11.

It compiles blocks and loss, recomputes nothing, never reshards, and logs no step. Its data are the ids of Tessera's
run, which wait in memory. torchtitan lacks the shapes of the presets, so they are added to its table.
"""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import torch
import torch.distributed as dist
from torchtitan.config import ConfigManager
from torchtitan.distributed import ParallelDims, utils
from torchtitan.models import llama3
from torchtitan.protocols.train_spec import register_train_spec
from torchtitan.train import Trainer

from benchmarks.gpu.cases import LEARNING_RATE, Case, Peer
from benchmarks.gpu.peer_run import SMALL_LAYERS, SMALL_VOCABULARY, Step, microbatches

_NAME = "preset"


def _prepare_process(peer: Peer, case: Case) -> None:
    os.environ.update(RANK="0", LOCAL_RANK="0", WORLD_SIZE="1", NCCL_SOCKET_IFNAME="lo")
    store = dist.HashStore()  # type: ignore[attr-defined]
    dist.init_process_group("nccl" if case.device == "cuda" else "gloo", store=store, rank=0, world_size=1)
    utils.init_distributed = lambda *_, **__: 1
    # Otherwise the second model's loss would get kernels for any vocabulary. Documents do differ from call to call.
    torch._dynamo.config.automatic_dynamic_shapes = case.masks_documents
    register_train_spec(_NAME, replace(llama3.get_train_spec(), build_tokenizer_fn=None, build_dataloader_fn=None))
    if peer.uses_fsdp:  # a single rank would get autocast
        has_mesh = ParallelDims._mesh_exist
        ParallelDims.fsdp_enabled = property(lambda _: True)
        ParallelDims._mesh_exist = lambda self, name, degree: name == "fsdp" or has_mesh(self, name, degree)


def build(peer: Peer, case: Case, folder: Path, tokens: Path, *, is_small: bool) -> Step:
    """Build the model and its optimizer."""
    if not dist.is_initialized():
        _prepare_process(peer, case)
    model = case.model
    vocab_size = SMALL_VOCABULARY if is_small else model.vocab_size
    llama3.llama3_args[_NAME] = llama3.TransformerModelArgs(
        dim=model.hidden_size,
        n_layers=SMALL_LAYERS if is_small else model.num_layers,
        n_heads=model.num_heads,
        n_kv_heads=model.num_kv_heads,
        vocab_size=vocab_size,
        rope_theta=model.rope_theta,
        multiple_of=model.intermediate_size,  # it rounds the columns up to this
        ffn_dim_multiplier=0.5,
        attn_type="varlen" if case.masks_documents else "sdpa",
        attn_mask_type="block_causal" if case.masks_documents else "causal",
    )
    options = {
        "job.dump_folder": folder / "torchtitan",
        "model.name": _NAME,
        "model.flavor": _NAME,
        "training.local_batch_size": peer.rows,
        "training.seq_len": case.seq_len,
        "optimizer.lr": LEARNING_RATE,
        "activation_checkpoint.mode": "none",
        "parallelism.fsdp_reshard_after_forward": "never",
        "metrics.log_freq": 1000,
    }
    if peer.fp8_filter:
        options["model.converters"] = "quantize.linear.float8"
        options["quantize.linear.float8.filter_fqns"] = peer.fp8_filter
    arguments = [text for name, value in options.items() for text in (f"--{name}", str(value))]
    trainer = Trainer(ConfigManager().parse_args([*arguments, "--compile.enable"]))
    trainer.tokenizer = SimpleNamespace(eos_id=vocab_size - 1)
    trainer.step = 1  # the first step would be logged
    data = (
        ({"input": ids[:, :-1].contiguous()}, ids[:, 1:].contiguous())
        for ids in microbatches(tokens, peer.rows, case.seq_len, vocab_size)
    )

    def step(count: int) -> None:
        trainer.step += 1
        trainer.gradient_accumulation_steps = count
        trainer.train_step(data)

    return step

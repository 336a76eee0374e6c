"""The commands that read a store of checkpoints: plain ones of two sizes, and a stored sealed one."""

from __future__ import annotations

import argparse
import re
import shutil
from functools import partial
from pathlib import Path

import torch
from safetensors.torch import load_file

from benchmarks.commands.inputs import RELEASES
from benchmarks.commands.terminal import SIZES, Terminal, terminal
from checkpoint import mailbox
from checkpoint.catalog import newest_good
from checkpoint.commit import commit, finalize_stage
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import CheckpointId, PartPlace
from checkpoint.sealing.format.keys import PrivateKey
from checkpoint.sealing.requests import KeyRequest
from checkpoint.storage.store import Store
from checkpoint.write_part import write_part
from orchestrator.config.loading import as_yaml
from sharding.engine.named_state import MODEL, StateSlice, tensor_name
from sharding.model.stage import build_stage
from sharding.plan.partition import partition
from tests.orchestrator.config.resolved import load_resolved

PRESETS = ("tiny-1.5m", "125m")
LAYOUT = ("model.vocab_size=256", "layout.stages=2", "layout.max_model_share=1")


def write_checkpoint(url: Path, preset: str) -> None:
    """Write the weights of a new model in two stages."""
    config = load_resolved(None, [f"model.preset={preset}", *LAYOUT])
    store = Store.open(str(url))
    id = CheckpointId(0, 1)
    receipts = []
    for stage in partition(config.model, config.layout.stages):
        tensors = []
        for name, parameter in build_stage(config.model, stage, 0, "meta").named_parameters():
            shape = tuple(parameter.shape)
            place = StateSlice(tensor_name(MODEL, name), "float32", shape, (0,) * len(shape), shape)
            tensors.append((place, torch.rand(shape)))
        inventory = [place for place, _ in tensors]
        part = write_part(store, PartPlace(id, stage.index, 0, 1, "bench"), inventory, tensors)
        receipts.append(finalize_stage(store, id, stage.index, [part], inventory))
    commit(store, Manifest(id, "bench", 0, tuple(receipts), as_yaml(config, for_sharing=True)))


def _import(shell: Terminal, folder: Path, size: str) -> None:
    """Time the import of an export's weights, as `torch.save` has them."""
    exported = folder / f"{size}-exported"
    shell.user.run("export", size, exported.name)
    torch.save(load_file(exported / "model.safetensors"), exported / "model.pt")
    forget = partial(shutil.rmtree, folder / "model", ignore_errors=True)
    forget()
    shell.repeat(["import", exported.name, "model"], size, reset=forget)
    forget()


def measure(folder: Path, options: argparse.Namespace) -> dict[str, float]:
    """Return the times."""
    forget = partial(shutil.rmtree, folder / "model", ignore_errors=True)
    with terminal(folder, "stores", options) as shell:
        for size, preset in zip(SIZES, PRESETS, strict=True) if shell.wants("checkpoints", "export", "import") else ():
            write_checkpoint(folder / size, preset)
            shell.repeat(["checkpoints", size, "--verify"], size)
            shell.repeat(["export", size, "model"], size, reset=forget)
            if shell.wants("import"):
                _import(shell, folder, size)
        forget()
        shell.once("trustee", "key", "cy")
        _as_trustee(shell)
    return shell.figures


def _as_trustee(shell: Terminal) -> None:
    """The request for a stage's keys comes from a stranger, so the trustee checks the run and refuses."""
    folder = shell.user.folder
    shutil.copytree(RELEASES / "sealed", folder, dirs_exist_ok=True)
    for key in folder.glob("keys/*/*.key"):
        key.chmod(0o600)
    asked = shell.user.run("export", "store", "model", "--wait", "1e-9", code=2)
    shell.once("trustee", "approve", "keys/ada", "store", "--request", re.findall(r"your request, (\w+)", asked)[0])
    store = Store.open(str(folder / "store"))
    manifest, _ = newest_good(store)
    assert manifest.seal is not None
    stranger = PrivateKey("stranger")
    request = KeyRequest(manifest.id, manifest.digest, str(stranger.public), stranger.public, manifest.run)
    mailbox.post(store, mailbox.REQUESTS, [(request.code, request.signed(stranger.sign).to_bytes())])
    shell.once("trustee", "ask", "store")
    shell.once("trustee", "run", "keys/ada", "store", "--once", "--owner", manifest.seal.owner)

"""Settings: which files are mutated, and how tests run."""

from __future__ import annotations

from dataclasses import dataclass
from fnmatch import fnmatch
from pathlib import Path


@dataclass(frozen=True)
class Area:
    """A part of the product with its own rate in the report."""

    name: str
    globs: tuple[str, ...]
    without: tuple[str, ...] = ()


def _in(folder: str, *names: str) -> tuple[str, ...]:
    return tuple(f"{folder}/{name}.py" for name in names)


AREAS = (
    Area("averaging", ("actors/steps/averaging/*.py", "actors/rounding/*.py")),
    Area("steps", ("actors/steps/*.py",)),
    Area("membership", ("actors/membership/*.py",)),
    Area("participant", (*_in("actors/participant/storage", "acceptor_file", "stable_storage"),
                         *_in("actors", "messaging/tensor_admission", "interface/fault_schedule", "faults/trigger"))),
    Area("sharding", ("sharding/engine/*.py", "sharding/plan/*.py", "sharding/model/loss.py"),
         _in("sharding", "engine/process_group", "plan/presets")),
    Area("checkpoint", ("checkpoint/*.py",)),
    Area("frames", (*_in("actors/transport/wire", "frame", "parser", "schema", "fields"),
                    *_in("actors/transport/links", "liveness", "outbox", "uplink_scheduler"),
                    *_in("actors/transport/connections", "handshake", "refusals", "peer_usage", "acceptor"),
                    *_in("actors", "transport/security/vouchers", "nat/relay/forwarding", "nat/relay/request"))),
    Area("codecs", ("sharding/codecs/*.py", "sharding/compression/*.py")),
    Area("planning", ("orchestrator/planning/*.py",),
         _in("orchestrator/planning", "commands/*", "text/*", "machines/this_machine")),
    Area("data", ("orchestrator/data/*.py", "orchestrator/conversations/*.py", "orchestrator/lessons/*.py",
                  "orchestrator/preference_pairs/*.py", "orchestrator/readers/*.py")),
)  # fmt: skip
"""Patterns as in `fnmatch`, where a star also matches `/`. The first area that matches counts."""

PACKAGES = ("actors", "benchmarks", "checkpoint", "orchestrator", "sharding", "tessera", "tests")
"""Packages of the project, which tests must import from the copy with the mutant."""

MARKER = "not system"
"""Tests that run against mutants: all without Ray."""

WITHOUT = (
    "tests/system/*",
    "tests/benchmarks/mutation/*",  # tests of this tool itself
    # need root, and names that two workers on one machine would share
    "tests/actors/transport/emulation/test_against_netlab.py",
    *_in("tests", "integration/test_homes", "integration/test_two_machines", "orchestrator/run/doctor/test_path"),
)
"""Test files that are not run."""

SEEDS = {"TESSERA_EFFORT": "quick"}
"""Environment of the tests. More seeds take minutes and find few more mutants."""

PRELOADED = (
    "pytest", "_hypothesis_pytestplugin", "hypothesis", "numpy", "cryptography.x509", "msgpack",
    "blake3", "fsspec", "pydantic", "psutil", "rich.progress", "tokenizers", "torch.distributed.checkpoint",
    "deepspeed", "ray", "s3fs", "moto.server", "numpy.random", "numpy.typing", "asyncio", "multiprocessing.pool",
)  # fmt: skip
"""Modules that a worker imports once, before it forks a process for every mutant; missing ones are skipped."""


def area_of(file: str) -> str:
    """Return the area of a target file, "" for any other file."""
    for area in AREAS:
        if file not in area.without and any(fnmatch(file, glob) for glob in area.globs):
            return area.name
    return ""


def target_files(root: Path) -> list[str]:
    """Return all files that are mutated, relative to `root`."""
    found = [str(path.relative_to(root)) for package in PACKAGES for path in (root / package).rglob("*.py")]
    return sorted(file for file in found if area_of(file))

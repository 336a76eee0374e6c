"""Lists AMD's GPUs for processes that must not import torch, by asking torch in a subprocess.

Ray counts these GPUs only through AMD's management library, which may be missing and does not work under WSL.
"""

from __future__ import annotations

import json
import logging
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

AMD_DRIVER = Path("/dev/kfd")
TIMEOUT_S = 120.0
log = logging.getLogger(__name__)


class AmdCard(NamedTuple):
    """One GPU that torch can see."""

    free_bytes: int
    has_bf16: bool


def has_rocm_torch() -> bool:
    """Whether the installed torch is built for AMD's GPUs."""
    spec = find_spec("torch")
    return bool(spec and spec.origin and (Path(spec.origin).parent / "lib" / "libtorch_hip.so").exists())


def amd_cards() -> list[AmdCard]:
    """Return the GPUs. That takes seconds with torch's ROCm build, and no time with any other."""
    if not has_rocm_torch():
        return []
    command = [sys.executable, "-m", __name__]
    root = Path(__file__).parents[2]
    try:
        output = subprocess.check_output(command, cwd=root, text=True, timeout=TIMEOUT_S)
        return [AmdCard(*fields) for fields in json.loads(output.strip().rpartition("\n")[2])]
    except (subprocess.SubprocessError, ValueError) as error:
        log.warning("torch cannot list this machine's AMD GPUs (%s). `tessera doctor` looks for the cause.", error)
        return []


def listed_by_torch() -> str:
    """Return the GPUs as JSON. This imports torch."""
    from sharding.accelerators import AMD, has_cards

    indices = range(AMD.count() if has_cards() else 0)
    return json.dumps([AmdCard(AMD.memory(index)[0], AMD.properties(index).has_bf16) for index in indices])


if __name__ == "__main__":
    sys.stdout.write(f"\n{listed_by_torch()}\n")

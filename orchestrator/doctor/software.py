"""Checks of the installed packages, and of what torch can compute with."""

from __future__ import annotations

import os
import platform
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement

from orchestrator.doctor.finding import Finding, Level, good
from orchestrator.installation.versions import version_line
from orchestrator.telemetry.format.text import size

DISTRIBUTION = "tessera-train"
NVIDIA_DRIVER = Path("/proc/driver/nvidia/version")


def check_packages() -> Iterator[Finding]:
    """Compare the installed versions with those that Tessera needs."""
    try:
        requirements = [Requirement(text) for text in metadata.requires(DISTRIBUTION) or ()]
    except metadata.PackageNotFoundError:
        yield Finding(
            "packages", Level.WARNING, f"{DISTRIBUTION} is not installed", "Install it with `pip install -e .`"
        )
        return
    wrong = []
    for needed in requirements:
        if needed.marker is not None and not needed.marker.evaluate({"extra": ""}):
            continue
        try:
            found = metadata.version(needed.name)
        except metadata.PackageNotFoundError:
            found = ""
        if not found or not needed.specifier.contains(found, prereleases=True):
            wrong.append(f"{needed.name}{needed.specifier}")
            text = f"{needed.name} {found or 'is not installed'}, but Tessera needs {needed.specifier or 'it'}"
            yield Finding("packages", Level.PROBLEM, text, f"pip install '{wrong[-1]}'")
    if not wrong:
        yield good("packages", version_line())


def check_devices() -> Iterator[Finding]:
    """Say with what torch computes."""
    try:
        import torch
    except (ImportError, OSError) as error:
        yield Finding("devices", Level.PROBLEM, f"torch cannot be imported: {error}", "Install torch again")
        return
    if torch.cuda.is_available():
        for index in range(torch.cuda.device_count()):
            device = torch.cuda.get_device_properties(index)
            yield good("devices", f"{device.name}, {size(device.total_memory)}")
    elif NVIDIA_DRIVER.exists():
        text = f"there is an NVIDIA GPU, but torch {torch.__version__} cannot use it"
        yield Finding("devices", Level.PROBLEM, text, "Install a build of torch for CUDA, and check `nvidia-smi`")
    else:
        yield good("devices", f"no GPU: shards compute on the processor ({platform.machine()})")


def check_ray_token(address: str) -> Iterator[Finding]:
    """Check that there is a token for the Ray cluster of `ray.address` or RAY_ADDRESS."""
    if not (address := address or os.environ.get("RAY_ADDRESS", "")):
        return
    file = os.environ.get("RAY_AUTH_TOKEN_PATH") or os.path.expanduser("~/.ray/auth_token")
    if os.environ.get("RAY_AUTH_MODE") == "token" and (os.environ.get("RAY_AUTH_TOKEN") or Path(file).is_file()):
        yield good("Ray", f"a token is set for {address}")
    else:
        text = f"no token is set for {address}, so that cluster refuses this machine, or is open to all"
        yield Finding("Ray", Level.WARNING, text, "Set RAY_AUTH_MODE=token and RAY_AUTH_TOKEN as on the cluster")

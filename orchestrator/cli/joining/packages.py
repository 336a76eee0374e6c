"""The optional packages that a run needs of a machine that joins it."""

from __future__ import annotations

import importlib.util
import os
import shutil
import subprocess
import sys
from collections.abc import Mapping
from typing import Any

from orchestrator.config.run_config import ConfigError
from orchestrator.run.participants.guest_store import names_s3
from sharding.generic.version import installed_version, requirement
from sharding.pretrained.published import has_bitsandbytes

INSTALLER = "TESSERA_INSTALLER"
"""`scripts/join` owns its environment, and sets this variable to the program that installs packages there."""
INSTALL_TIMEOUT_S = 3600


def install_needed(settings: Mapping[str, Any]) -> None:
    """Install what the settings of a ticket need, if Tessera has its environment to itself. Raises ConfigError.

    A ticket chooses only among these packages, and can name neither another one nor a place to get it from.
    """
    if not (installer := _installer()):
        return
    version = str(settings.get("model.transformers_version", ""))
    needed = ["bitsandbytes"] if settings.get("model.frozen") == "nf4" and not has_bitsandbytes() else []
    needed += ["s3fs>=2024.12"] if names_s3(settings) and not importlib.util.find_spec("s3fs") else []
    try:
        needed += [] if version in ("", installed_version()) else [requirement(version)]
        if needed:
            subprocess.run([*installer, *needed], check=True, timeout=INSTALL_TIMEOUT_S)
    except ValueError as error:
        raise ConfigError(str(error)) from None
    except (OSError, subprocess.SubprocessError):
        raise ConfigError(f"This run needs {' and '.join(needed)}, and the installation has failed.") from None
    importlib.invalidate_caches()


def _installer() -> list[str]:
    """Return the command that adds packages to an environment of `scripts/join` or `uv tool install`, or nothing."""
    if named := os.environ.get(INSTALLER):
        return [named]
    uv = shutil.which("uv") or shutil.which("uv", path=os.path.expanduser("~/.local/bin"))  # a service has a short PATH
    is_tool = os.path.exists(os.path.join(sys.prefix, "uv-receipt.toml"))
    return [uv, "pip", "install", "--python", sys.executable] if uv and is_tool else []

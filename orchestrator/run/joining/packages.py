"""The optional packages that a run needs of a machine that joins it."""

from __future__ import annotations

import importlib.util
import subprocess
from collections.abc import Mapping
from typing import Any

from orchestrator.config.run_config import ConfigError
from orchestrator.run.participants.guest_store import names_s3
from sharding.generic.version import installed_version, requirement
from sharding.packages import installer
from sharding.pretrained.published import has_bitsandbytes

INSTALL_TIMEOUT_S = 3600


def install_needed(settings: Mapping[str, Any]) -> None:
    """Install what the settings of a ticket need, if Tessera has its environment to itself. Raises ConfigError.

    A ticket chooses only among these packages, and can name neither another one nor a place to get it from.
    """
    if not (command := installer()):
        return
    version = str(settings.get("model.transformers_version", ""))
    needed = ["bitsandbytes"] if settings.get("model.frozen") == "nf4" and not has_bitsandbytes() else []
    needed += ["s3fs>=2024.12"] if names_s3(settings) and not importlib.util.find_spec("s3fs") else []
    try:
        needed += [] if version in ("", installed_version()) else [requirement(version)]
        if needed:
            subprocess.run([*command, *needed], check=True, timeout=INSTALL_TIMEOUT_S)
    except ValueError as error:
        raise ConfigError(str(error)) from None
    except (OSError, subprocess.SubprocessError):
        raise ConfigError(f"This run needs {' and '.join(needed)}, and the installation has failed.") from None
    importlib.invalidate_caches()

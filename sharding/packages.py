"""How packages are added to the environment that Tessera runs in. Does not import torch."""

from __future__ import annotations

import importlib.util
import logging
import os
import shlex
import shutil
import sys

INSTALLER = "TESSERA_INSTALLER"
"""`scripts/join` owns its environment, and sets this variable to the program that installs packages there."""
NO_TORCHAO = "local.dtype=fp8 needs torchao: run `pip install 'torchao>=0.18'`, or set local.dtype=bf16."
_TORCHAO_ENUMS = ("<enum 'KernelPreference'> is an Enum subclass", "<enum 'ScaleCalculationMode'> is an Enum subclass")


def has_torchao() -> bool:
    """Whether this machine can compute matmuls in FP8."""
    return importlib.util.find_spec("torchao") is not None


def hide_torchao_warnings() -> None:
    """Drop what torch logs about two enums that torchao registers. Call it before transformers imports torchao.

    A user can do nothing about these lines. They are no Python warnings, so no filter of `warnings` reaches them.
    """
    logging.getLogger("torch.utils._pytree").addFilter(_is_not_about_torchao)


def _is_not_about_torchao(record: logging.LogRecord) -> bool:
    return not record.getMessage().startswith(_TORCHAO_ENUMS)


def installer() -> list[str]:
    """Return the command that adds packages to an environment of `scripts/join` or `uv tool install`, or nothing."""
    named = os.environ.get(INSTALLER)
    return [named] if named else uv_installer()


def uv_installer() -> list[str]:
    """Return the command that adds packages to an environment of `uv tool install`; empty in any other one."""
    uv = shutil.which("uv") or shutil.which("uv", path=os.path.expanduser("~/.local/bin"))  # a service has a short PATH
    is_tool = os.path.exists(os.path.join(sys.prefix, "uv-receipt.toml"))
    return [uv, "pip", "install", "--python", sys.executable] if uv and is_tool else []


def torch_command(build: str) -> str:
    """Return the shell command that replaces this environment's torch by a build such as cu126."""
    if command := uv_installer():
        return shlex.join([*command, "--reinstall-package", "torch", "--torch-backend", build, "torch"])
    return f"pip install --force-reinstall torch --index-url https://download.pytorch.org/whl/{build}"

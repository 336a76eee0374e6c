"""Imports the libraries of the extra `documents` when a file needs them."""

from __future__ import annotations

import importlib
from typing import Any

from orchestrator.data.errors import DataError


def library(name: str, path: str, kind: str) -> Any:
    """Return a module. Raises DataError, which says what to install."""
    try:
        return importlib.import_module(name)
    except ImportError as error:
        raise DataError(
            f"{path} is {kind}, which needs the extra `documents`: pip install pypdfium2 mammoth."
        ) from error

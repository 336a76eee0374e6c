"""Reads a public page of format 1 as one of format 2, which has only added to it."""

from __future__ import annotations

from pydantic import BeforeValidator

_SUCCESSORS = {"tessera.page/1": "tessera.page/2", "tessera.page-state/1": "tessera.page-state/2"}


def _successor(stored: object) -> object:
    return _SUCCESSORS.get(stored, stored) if isinstance(stored, str) else stored


AS_FORMAT_2 = BeforeValidator(_successor)
"""For the field `format` of `run.json` and `state.json`."""

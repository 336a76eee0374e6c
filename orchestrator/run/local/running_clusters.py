"""Recognises a `LocalCluster` of this machine by its processes, without connecting to it."""

from __future__ import annotations

import contextlib

import psutil

SOURCES = "TESSERA_CLUSTER_SOURCES"
"""The variable that marks the processes of a `LocalCluster`. Its value is their PYTHONPATH."""


def is_local_cluster(address: str) -> bool:
    """Whether a `LocalCluster` that uses loopback is at an address."""
    return address.startswith("127.0.0.1:") and sources_at(address) is not None


def sources_at(address: str) -> str | None:
    """Return the PYTHONPATH of the `LocalCluster` at an address; None if there is none."""
    for process in psutil.process_iter(["name"]):
        with contextlib.suppress(psutil.Error):  # it has ended, or belongs to another user
            if process.info["name"] == "raylet" and f"--gcs-address={address}" in process.cmdline():
                return process.environ().get(SOURCES)
    return None

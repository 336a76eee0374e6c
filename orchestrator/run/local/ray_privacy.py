"""Keeps a Ray that we start from contacting other machines.

Ray's API server asks the metadata addresses of three clouds when it starts, also with usage statistics off, and Ray has
no setting against that. It does not ask if it finds `~/ray_bootstrap_config.yaml`.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any


def private_environment(home: Path) -> dict[str, str]:
    """Prepare `home`, and return the variables with which Ray's API server sends nothing."""
    home.mkdir(parents=True, exist_ok=True)
    (home / "ray_bootstrap_config.yaml").write_text("{}\n")
    return {
        "HOME": str(home),
        "RAY_USAGE_STATS_ENABLED": "0",
        "RAY_USAGE_STATS_REPORT_URL": "none:",  # a cluster of `ray start` reports that its statistics are off
    }


@contextlib.contextmanager
def private_api_server(home: Path) -> Iterator[None]:
    """Ray's head nodes that this process starts inside the block send nothing to other machines.

    Without a dashboard, the API server only collects statistics, so it is not started. With one, it alone gets `home`:
    workers need the user's home for their state and for the credentials of stores.
    """
    from ray._private.node import Node

    original = Node.start_api_server

    def start(node: Node, *, include_dashboard: bool | None, **options: Any) -> None:
        if include_dashboard is False:
            return
        before = dict(os.environ)
        os.environ.update(private_environment(home))
        try:
            original(node, include_dashboard=include_dashboard, **options)
        finally:
            os.environ.clear()
            os.environ.update(before)

    Node.start_api_server = start
    try:
        yield
    finally:
        Node.start_api_server = original

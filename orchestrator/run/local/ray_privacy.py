"""Keeps a Ray that we start private: it needs a token, listens on loopback, and contacts no other machine.

Ray's API server asks the metadata addresses of three clouds when it starts, also with usage statistics off, and Ray has
no setting against that. It does not ask if it finds `~/ray_bootstrap_config.yaml`.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import sys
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
    """Patch Ray, so that head nodes which start inside the block send nothing to other machines.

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


def use_token(token: str = "") -> None:
    """Authenticate this process and its children to Ray with `token`, by default the environment's or a random one.

    Call this before `ray` is imported: Ray reads the token then.
    """
    os.environ["RAY_AUTH_MODE"] = "token"
    os.environ["RAY_AUTH_TOKEN"] = token or os.environ.get("RAY_AUTH_TOKEN") or secrets.token_hex(32)


def use_network() -> None:
    """Undo the `use_loopback` of the process that this one has replaced. Call this before `ray` is imported."""
    os.environ.pop("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", None)


def use_loopback() -> None:
    """Let Ray use 127.0.0.1, as it does on macOS. On Linux it takes the machine's address, which a laptop may lose.

    Call this also to connect to such a cluster. It holds for this process and its children.
    """
    os.environ["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"
    if (constants := sys.modules.get("ray._private.ray_constants")) is not None:  # Ray has read the variable already
        vars(constants)["ENABLE_RAY_CLUSTER"] = False

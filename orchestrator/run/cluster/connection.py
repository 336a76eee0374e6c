"""Connects this process to a running Ray cluster, or says in one sentence why it cannot.

The driver calls `connect_driver` before it starts participants, and `disconnect` at its end. `ray.init` retries a wrong
address for minutes, so `connect_to_ray` first checks that a cluster answers there and that this machine is a node.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import socket
from pathlib import Path
from typing import Any

import grpc
import psutil
import ray

from actors.interface.spec import NAMESPACE
from actors.transport.connections.address import join_address, split_address
from orchestrator.config.run_config import RunConfig
from orchestrator.environment.installation.import_path import ROOT
from orchestrator.environment.output.working_folder import restore_working_folder, working_in
from orchestrator.run.cluster.address import ClusterUnreachableError, host_and_port
from orchestrator.run.ending.interrupts import handlers_kept
from orchestrator.run.local.local_cluster import LocalCluster, has_this_project, parts_environment, worker_environment
from orchestrator.run.local.ray_privacy import use_loopback
from orchestrator.run.local.running_clusters import is_local_cluster

ANSWER_S = 10.0
"""Time that a cluster has to answer. Ray itself would try for minutes and log each attempt. With less time, a busy
cluster is refused; with more, a user waits longer to hear of a wrong address."""
CLUSTER_ID_METHOD = "/ray.rpc.NodeInfoGcsService/GetClusterId"
"""What Ray itself calls first when it connects."""


def connect_driver(config: RunConfig, cluster: LocalCluster | None) -> None:
    """Connect to the local cluster, or else to the one of the config. Raises ClusterUnreachableError."""
    if cluster or config.ray.address:
        source = "ray.address"
        address = cluster.address if cluster else config.ray.address
    else:
        source = "RAY_ADDRESS"
        address = os.environ.get("RAY_ADDRESS") or "auto"
    connect_with_project(address, source, is_own=cluster is not None)


def connect_with_project(address: str, source: str, *, is_own: bool = False) -> None:
    """Connect so that Ray's workers find this project. `source` says where the address comes from, for messages."""
    os.environ["RAY_OVERRIDE_JOB_RUNTIME_ENV"] = "1"  # accept a Ray job with a PYTHONPATH; the one below includes it
    is_prepared = is_own or (has_this_project(address) and not parts_environment())
    runtime_env = None if is_prepared else {"env_vars": worker_environment()}
    with working_in(ROOT):  # Ray's workers import from the driver's working directory first
        connect_to_ray(address, source, runtime_env=runtime_env)


def disconnect() -> None:
    """Leave the Ray cluster. Skip that if its head has ended, since it takes a minute that no scheduler grants."""
    restore_working_folder()  # the nodes may have unpacked a job's folder meanwhile
    if is_cluster_gone():
        atexit.unregister(ray.shutdown)
        return
    with handlers_kept():
        ray.shutdown()


def connect_to_ray(address: str, source: str, **options: Any) -> None:
    """Connect this process to the Ray cluster at `address`.

    Args:
        address: `host:port`, or `auto` for the cluster that was started on this machine last.
        source: where the address comes from, for messages.
        options: of `ray.init`.

    Raises ClusterUnreachableError.
    """
    if address == "auto":
        address = _latest_address()
        source = "of the last `ray start` on this machine"
    where = f"{address} ({source})"
    needs_token = False
    if address != "auto":
        needs_token = _check_answers(*host_and_port(address, source), where)
        if not _is_node():  # `ray.init` would wait for a node for a minute
            raise ClusterUnreachableError(
                f"This machine is not a node of the Ray cluster at {where}. Run this command on one of its nodes, or "
                "submit it with `ray job submit`."
            )
    elif not _is_node():
        raise ClusterUnreachableError(
            "No Ray cluster runs on this machine. Start one with `ray start --head`, or set ray.address."
        )
    if is_local_cluster(address):  # Ray would look for it at the machine's address
        use_loopback()
    try:
        ray.init(address=address, namespace=NAMESPACE, log_to_driver=False, logging_level="ERROR", **options)
    except (ConnectionError, RuntimeError, ValueError) as error:
        reason = " ".join(str(error).split()).partition(". ")[0].removesuffix(".")
        if needs_token:
            reason += ". Set RAY_AUTH_MODE=token and RAY_AUTH_TOKEN to the values that the cluster was started with"
        raise ClusterUnreachableError(f"Cannot connect to Ray at {where}: {reason}.") from None


def is_cluster_gone() -> bool:
    """Whether the head of the connected cluster has ended. Ray would wait for it in any call, and then end us."""
    if not ray.is_initialized():
        return False
    try:
        socket.create_connection(split_address(ray.get_runtime_context().gcs_address), ANSWER_S).close()
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    return False


def _latest_address() -> str:
    """Return the address that the last `ray start` has left in its folder, else `auto`: Ray then looks for one.

    Every user of the machine can write to that folder, and a cluster can run code in this process. Raises
    ClusterUnreachableError if another user has left the address.
    """
    for folder in (os.environ.get("RAY_TMPDIR"), os.environ.get("TMPDIR"), "/tmp"):
        with contextlib.suppress(OSError, UnicodeDecodeError):  # it may belong to another user
            file = Path(folder or "/tmp", "ray", "ray_current_cluster")
            address = file.read_text().strip()
            owner = file.stat().st_uid
            if owner not in (os.getuid(), 0):
                raise ClusterUnreachableError(
                    f"Another user of this machine has started the last Ray cluster on it. If you trust it, set "
                    f"ray.address={address}."
                )
            return address
    return "auto"


def _check_answers(host: str, port: int, where: str) -> bool:
    """Check that a Ray cluster answers at this port; return whether it needs a token.

    Raises ClusterUnreachableError.
    """
    try:
        socket.create_connection((host, port), ANSWER_S).close()
    except OSError as error:
        raise ClusterUnreachableError(
            f"Nothing answers at {where}: {error.strerror or 'no connection in time'}. Start a Ray cluster with "
            "`ray start --head`, or correct the address."
        ) from None
    if os.environ.get("RAY_USE_TLS", "0").lower() in ("1", "true"):
        return False
    with grpc.insecure_channel(join_address(host, port), [("grpc.enable_http_proxy", 0)]) as channel:
        try:
            channel.unary_unary(CLUSTER_ID_METHOD)(b"", timeout=ANSWER_S)
        except grpc.RpcError as error:
            if error.code() in (grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.PERMISSION_DENIED):
                return True
            raise ClusterUnreachableError(
                f"What answers at {where} is not a Ray cluster, or too busy. Ray's port is usually 6379; 8265 is the "
                "port of its dashboard, and 10001 that of Ray Client."
            ) from None
    return False


def _is_node() -> bool:
    """Whether a Ray node runs on this machine."""
    return any(process.info["name"] == "raylet" for process in psutil.process_iter(["name"]))

"""Asks Ray's head and raylets about the nodes in the background, since any of them may be silent.

The *head* lists the cluster's nodes, and a *raylet* is Ray's own process on each node. `Supervisor` uses both probes as
it polls, and must not hang on them.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Mapping
from concurrent.futures import Future, wait

import grpc

from orchestrator.run.cluster.machines import Machine, machines

ANSWER_S = 1.0
REFUSAL_S = 0.05
"""The first question to a raylet is awaited for this long, so that a refusal counts in the same poll."""
HEALTH_CHECK = "/grpc.health.v1.Health/Check"
"""What Ray's head calls, too. Any answer shows that the raylet lives."""


class HeadProbe:
    """Asks for the cluster's machines in a thread, so that the driver can still report a silent head."""

    def __init__(self) -> None:
        self._known: list[Machine] = []
        self._asked: Future[list[Machine]] | None = None

    def machines(self, *, may_be_old: bool) -> list[Machine]:
        """Return the machines; with `may_be_old`, the previous answer if the head is late. Raises RayError."""
        if self._asked is None or not may_be_old:
            self._asked = Future()
            threading.Thread(target=self._ask, args=(self._asked,), name="ask-head", daemon=True).start()
        if wait([self._asked], ANSWER_S if may_be_old else None).done:
            answer = self._asked
            self._asked = None
            self._known = answer.result()
        return self._known

    @staticmethod
    def _ask(answer: Future[list[Machine]]) -> None:
        try:
            answer.set_result(machines())
        except Exception as error:  # the driver's own thread raises it
            answer.set_exception(error)


class RayletProbe:
    """Tells a silent node from a busy participant, so that gossip can give up on the first within about two seconds.

    Gossip alone has to allow for a process that pauses. The raylet is another process, so its silence is the node's.
    """

    def __init__(self) -> None:
        self._asked: set[str] = set()
        self._results: dict[str, grpc.StatusCode] = {}

    def errors(self, suspected: Mapping[str, str]) -> dict[str, grpc.StatusCode]:
        """Probe the raylets of `suspected` (node id -> address). Return node -> error, where the last probe failed."""
        for node in set(self._results).difference(suspected):
            self._results.pop(node, None)
        waits_until = time.monotonic() + REFUSAL_S
        for node in suspected.keys() - self._asked:
            self._asked.add(node)
            asking = threading.Thread(target=self._ask, args=(node, suspected[node]), name="ask-raylet", daemon=True)
            asking.start()
            if node not in self._results:
                asking.join(max(0.0, waits_until - time.monotonic()))
        return {node: status for node, status in dict(self._results).items() if status != grpc.StatusCode.OK}

    def _ask(self, node: str, address: str) -> None:
        status = grpc.StatusCode.OK
        with grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
            try:
                channel.unary_unary(HEALTH_CHECK)(b"", timeout=ANSWER_S)
            except grpc.RpcError as error:
                status = error.code()
        self._results[node] = status
        self._asked.discard(node)

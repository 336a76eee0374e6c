"""Tells a silent node from a busy participant, so that gossip can give up on the first within about two seconds.

Gossip alone has to allow for a process that pauses. The raylet is another process, so its silence is the node's.
"""

from __future__ import annotations

import threading
from collections.abc import Mapping

import grpc

ANSWER_S = 1.0
HEALTH_CHECK = "/grpc.health.v1.Health/Check"
"""What Ray's head calls, too. Any answer counts, also a refusal."""


class SilentNodes:
    """Asks the raylets of suspected nodes, in the background."""

    def __init__(self) -> None:
        self._asked: set[str] = set()
        self._silent: set[str] = set()

    def among(self, suspected: Mapping[str, str]) -> set[str]:
        """Return the nodes whose raylet has not answered the last question. `suspected`: id -> the raylet's address."""
        self._silent.intersection_update(suspected)
        for node in suspected.keys() - self._asked:
            self._asked.add(node)
            threading.Thread(target=self._ask, args=(node, suspected[node]), name="ask-raylet", daemon=True).start()
        return set(self._silent)

    def _ask(self, node: str, address: str) -> None:
        status = grpc.StatusCode.OK
        with grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
            try:
                channel.unary_unary(HEALTH_CHECK)(b"", timeout=ANSWER_S)
            except grpc.RpcError as error:
                status = error.code()
        if status == grpc.StatusCode.DEADLINE_EXCEEDED:
            self._silent.add(node)
        else:
            self._silent.discard(node)
        self._asked.discard(node)

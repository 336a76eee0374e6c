"""Waits for the notice that a cloud gives before it takes a spot instance back.

AWS gives notice two minutes ahead, and Azure half a minute. Google Cloud begins to shut the machine down with its
notice. Addresses and answers are those of their documentation of instance metadata: spot/instance-action,
instance/preempted and scheduledevents.
"""

from __future__ import annotations

import asyncio
import http.client
import json
import logging
import urllib.error
import urllib.request
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from urllib.error import HTTPError

log = logging.getLogger("tessera.preemption")
POLL_INTERVAL_S = 1.0
"""Time between two polls. With less, the service may refuse them; with more, there is less time to leave."""
ANSWER_TIMEOUT_S = 2.0
"""Time for an answer of the metadata service, which is on the same machine. It only delays the next question."""
MAX_ANSWER_BYTES = 1 << 16
"""Longer answers are cut."""


@dataclass(frozen=True)
class Cloud:
    """The metadata service of a cloud."""

    base: str
    path: str
    headers: Mapping[str, str]
    says: Callable[[str, str], bool]
    """Return whether an answer is a notice for the machine of this name."""
    notice_s: float
    """How long before the end of the machine's processes the notice comes."""
    token: tuple[str, Mapping[str, str], str] | None = None
    """Path and headers of the request for a token, and the header that carries the token."""
    name: str = ""
    """Path of this machine's name, for a cloud whose answers are about several machines."""


def _preempts(answer: str, name: str) -> bool:
    """Whether Azure's scheduled events preempt this machine. Each machine of a scale set gets the events of all."""
    events = json.loads(answer).get("Events", [])
    mine = [event for event in events if not event.get("Resources") or name in event["Resources"]]
    return any(event.get("EventType") in ("Preempt", "Terminate") for event in mine)


CLOUDS = {
    "aws": Cloud(
        "http://169.254.169.254",
        "/latest/meta-data/spot/instance-action",
        {},
        lambda answer, name: json.loads(answer).get("action") in ("terminate", "stop", "hibernate"),
        notice_s=120.0,
        token=("/latest/api/token", {"X-aws-ec2-metadata-token-ttl-seconds": "300"}, "X-aws-ec2-metadata-token"),
    ),
    "gcp": Cloud(
        "http://metadata.google.internal",
        "/computeMetadata/v1/instance/preempted",
        {"Metadata-Flavor": "Google"},
        lambda answer, name: answer.strip().upper() == "TRUE",
        notice_s=10.0,  # the shutdown may take 30 s, but Docker waits only this long for a container
    ),
    "azure": Cloud(
        "http://169.254.169.254",
        "/metadata/scheduledevents?api-version=2020-07-01",
        {"Metadata": "true"},
        _preempts,
        notice_s=30.0,
        name="/metadata/instance/compute/name?api-version=2021-02-01&format=text",
    ),
}


@dataclass
class PreemptionNotice:
    """Asks the metadata service of one cloud.

    Args:
        cloud: aws, gcp or azure.
        base: another address of the service; empty for that of the cloud.
    """

    cloud: str
    base: str = ""
    _opener: urllib.request.OpenerDirector = field(
        default_factory=lambda: urllib.request.build_opener(urllib.request.ProxyHandler({}))
    )

    def given(self) -> bool:
        """Return whether the cloud takes this machine back. An error of the service is not a notice."""
        cloud = CLOUDS[self.cloud]
        try:
            headers = dict(cloud.headers)
            if cloud.token is not None:
                path, wanted, name = cloud.token
                headers[name] = self._ask(path, wanted, "PUT")
            own = self._ask(cloud.name, headers).strip() if cloud.name else ""
            return cloud.says(self._ask(cloud.path, headers), own)
        except (OSError, http.client.HTTPException, ValueError, AttributeError, TypeError) as error:
            if isinstance(error, HTTPError):  # it holds the open answer
                error.close()
            log.debug("no notice: %s", error)
            return False

    def _ask(self, path: str, headers: Mapping[str, str], method: str = "GET") -> str:
        base = (self.base or CLOUDS[self.cloud].base).rstrip("/")
        request = urllib.request.Request(base + path, headers=dict(headers), method=method)
        with self._opener.open(request, timeout=ANSWER_TIMEOUT_S) as answer:
            text: str = answer.read(MAX_ANSWER_BYTES).decode("utf-8")
        return text

    async def wait(self) -> None:
        """Return when the cloud gives notice."""
        while True:
            if await asyncio.to_thread(self.given):
                return
            await asyncio.sleep(POLL_INTERVAL_S)

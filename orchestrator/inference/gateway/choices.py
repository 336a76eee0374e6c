"""The models beside the usual one that a client can name: a club's other versions, and the base model."""

from __future__ import annotations

from dataclasses import dataclass, replace

from actors.inference.serving.requests import Request
from actors.inference.serving_setup import has_base
from actors.interface.spec import ParticipantSections


@dataclass(frozen=True)
class Choice:
    """Which weights answer."""

    version: int = -1
    """See `Request`."""
    is_base: bool = False

    def applied(self, request: Request) -> Request:
        """Return the request for these weights."""
        return replace(request, version=self.version, is_base=self.is_base)


def choices_of(run: ParticipantSections, name: str) -> dict[str, Choice]:
    """Return them by the names under which a club's API lists them, such as `club:v1` and `club:base`."""
    choices = {f"{name}:v{number}": Choice(one.version) for number, one in run.serve.numbered_versions.items()}
    return choices | ({f"{name}:base": Choice(is_base=True)} if run.mesh.hosted and has_base(run) else {})

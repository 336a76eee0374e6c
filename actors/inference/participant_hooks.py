"""What inference adds to a participant's control process. Every run imports this file, and no other without need."""

from __future__ import annotations

from typing import TYPE_CHECKING

from actors.interface.spec import ParticipantSections, ParticipantSpec

if TYPE_CHECKING:  # the registry of messages needs none of these
    from actors.messaging.tensor_admission import ExtensionAdmission
    from actors.participant.extension import ParticipantExtension, ParticipantParts


def message_kinds(run: ParticipantSections | None) -> list[type]:
    """Return the messages of serving and accounting.

    A club's member has to know them while it trains, since it may meet members that have already gone on to serve.
    """
    if run is not None and not (run.serve.answers or run.mesh.hosted):
        return []
    from actors.inference.accounting.messages import AccountingMessage
    from actors.inference.serving.messages import ServingMessage

    return [*ServingMessage.__subclasses__(), *AccountingMessage.__subclasses__()]


def tensor_admission(spec: ParticipantSpec) -> ExtensionAdmission | None:
    """Return the policy for prompts and activations."""
    if not spec.serve.answers:
        return None
    from actors.inference.serving_admission import ServingAdmission

    return ServingAdmission(spec)


def extensions(parts: ParticipantParts) -> list[ParticipantExtension]:
    """Return the part that answers requests."""
    if not parts.spec.serve.answers:
        return []
    from actors.inference.inference import Inference

    return [Inference(parts)]

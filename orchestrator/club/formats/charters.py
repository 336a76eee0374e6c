"""How a club's charter shapes its runs and its members' folders. `checkpoint.sealing` says what a charter is."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from actors.transport.security.credentials import RunCrypto
from actors.transport.security.succession import Succession
from checkpoint.config import CheckpointConfig
from checkpoint.format.seal import key_name
from checkpoint.sealing.admissions import admitted_entries
from checkpoint.sealing.format.charter import Charter
from orchestrator.telemetry.incidents.incident import all_names
from orchestrator.trustees.members import FURTHER_MACHINE


def charter_settings(charters: Sequence[Charter]) -> dict[str, Any]:
    """Return the settings of the section `checkpoint` that the newest charter decides."""
    charter = charters[-1]
    by_trustees = charter.admission == "trustees"
    return {
        "trustees": list(charter.trustees),
        "owner": charter.owner,
        "training": charter.training,
        "admission": charter.admission,
        "admitted": admitted_entries(charter.seats) if by_trustees else [],
        "club": charters[0].digest if by_trustees else "",
    }


def with_charter(settings: CheckpointConfig, charters: Sequence[Charter]) -> CheckpointConfig:
    """Return the section with all that the newest charter decides."""
    threshold = charters[-1].threshold
    settings = replace(settings, **charter_settings(charters))
    return settings if settings.trustees_needed == threshold else replace(settings, threshold=threshold)


def obeys(settings: dict[str, Any], charters: Sequence[Charter]) -> bool:
    """Whether the settings of a notice, by their keys, are those of its newest charter."""
    names = (*charter_settings(charters), "threshold")
    given = CheckpointConfig(**{name: settings[key] for name in names if (key := f"checkpoint.{name}") in settings})
    return given == with_charter(given, charters)


def install_succession(participant: Path, charters: Sequence[Charter]) -> None:
    """Let a member trust the authority of the newest charter, and the earlier ones for those with a seat.

    Raises OSError.
    """
    charter = charters[-1]
    earlier = tuple(dict.fromkeys(one.authority for one in charters if one.authority != charter.authority))
    if earlier:
        host = next((one.key for one in charter.seats if one.name == charter.host), "")
        Succession(earlier, tuple(one.key for one in charter.seats), host).save(participant, charter.authority)


def admit_seated(participant: Path, charters: Sequence[Charter]) -> None:
    """Let a former host's ticket count for a machine that has got its seat since the succession. Raises OSError.

    A member that does not trust the newest authority yet changes nothing: it does so when it follows to the next run.
    """
    trusted = participant / "ca.pem"
    if trusted.exists() and trusted.read_text() == charters[-1].authority:
        install_succession(participant, charters)


def trustee_name(charters: Sequence[Charter], key: str) -> str:
    """Return the name by which the members know a trustee. A first host's key is called `owner`."""
    return next((one.host for one in charters if one.owner == key and key_name(key) == "owner"), key_name(key))


def founding_lines(charter: Charter, code: str = "") -> Iterator[str]:
    """Yield who founds a club, and then the code of that list, which by default is the charter's."""
    code = code or charter.code
    trustees = [trustee_name([charter], one) for one in charter.trustees]
    machines = [one.name for one in charter.seats]
    yield f"{charter.host} founds {charter.training} with the machines of {', '.join(machines)}."
    yield f"Any {charter.threshold} of {', '.join(trustees)} can open the model and admit newcomers."
    yield f"The code of this list is {code}. Ask each of the others, by phone, whether they see the same code."


def change_lines(charters: Sequence[Charter], proposal: Charter) -> Iterator[str]:
    """Yield each difference between the newest charter and a proposal."""
    before = charters[-1]
    known = [*charters, proposal]
    added = [trustee_name(known, key) for key in proposal.trustees if key not in before.trustees]
    dropped = [trustee_name(known, key) for key in before.trustees if key not in proposal.trustees]
    for name in added:
        yield f"A new trustee key of {name} replaces the old one." if name in dropped else f"{name} becomes a trustee."
    yield from (f"{name} is no longer a trustee." for name in dropped if name not in added)
    old = f"{before.threshold} of {len(before.trustees)}"
    new_keys = f"{proposal.threshold} of {len(proposal.trustees)} keys"
    if proposal.threshold < before.threshold:
        yield f"The model then opens with {new_keys}. That lowers the threshold, which was {old}."
    elif (proposal.threshold, len(proposal.trustees)) != (before.threshold, len(before.trustees)):
        yield f"The model then opens with {new_keys}. Before, it needed {old}."
    gone = [one.name for one in before.seats if proposal.seat(one.key) is None]
    if gone := gone or [one.name for one in proposal.removed if one not in before.removed]:
        yield f"{all_names(gone)} can get no trained weights any more."
    if proposal.admission != before.admission:
        yield f"Newcomers are admitted by {'the trustees' if proposal.admission == 'trustees' else 'the host alone'}."
    if (proposal.host, proposal.owner, proposal.authority) != (before.host, before.owner, before.authority):
        yield f"{proposal.host} becomes the host in place of {before.host}, at {', '.join(proposal.contacts)}."
    if new := [one.name for one in proposal.seats if one not in before.seats]:
        yield f"{all_names(new)} can get trained weights of {'their stages' if new[1:] else 'a stage'}."


def person_named(crypto: RunCrypto, credential: bytes) -> str:
    """Return the name in a certificate, without the number of a further machine."""
    name = crypto.certified_name(credential) or ""
    return FURTHER_MACHINE.sub("", name) if crypto.group(credential) else name

"""When the shards of a large stage hash their parameters: only if somebody compares the hash.

Hashing copies all weights off the GPUs. The only replica of a stage therefore leaves its hash empty, until a joiner
asks for its state or for an attestation. Small stages answer with their hash in any case.

Inside one cluster, a checksum takes the hash's place, until the first guest joins. It is always asked for.
"""

from __future__ import annotations

from actors.steps.shared import effects
from actors.steps.shared.arrays import is_checksum
from actors.steps.shared.step_state import StepContext

_WANTED_S = 600.0
"""After a joiner has needed a hash, every commit gets one for this long. It then need not wait for the next one."""


def note_hash(context: StepContext, parameter_hash: str) -> None:
    """Record the hash of the shards' new parameters. If they have given no usable one, request it if it is needed."""
    held = context.held
    is_comparable = context.paths.is_one_cluster or not is_checksum(parameter_hash)
    held.parameter_hash = parameter_hash if is_comparable else ""
    # A hash that is under way is that of earlier parameters, and a new request makes it void.
    if not held.parameter_hash and (held.hashing or _is_compared(context)):
        request_hash(context)


def request_hash(context: StepContext) -> None:
    """Let the shards hash what they hold."""
    context.held.hash_requests += 1
    context.held.hashing = True
    context.timeouts.start(context.now, ("hash",), "hash", f"the shards of {context.me.name} gave no hash")
    context.out.append(effects.HashParameters(context.held.hash_requests, context.paths.is_one_cluster))


def awaits_hash(context: StepContext) -> bool:
    """Whether a hash that is needed has yet to come."""
    held = context.held
    is_missing = context.ready and held.commit >= 0 and not held.parameter_hash
    return held.hashing or (is_missing and _is_compared(context))


def request_missing_hash(context: StepContext) -> None:
    """Ask for the hash if it has become necessary, as when the stage has got another replica."""
    if awaits_hash(context) and not context.held.hashing:
        request_hash(context)


def has_hash_for_joiner(context: StepContext) -> bool:
    """Return whether the hash is there. If not, the hook `parameters_hashed` follows."""
    context.held.hash_wanted_until = context.now + _WANTED_S
    request_missing_hash(context)
    return not context.held.hashing


def _is_compared(context: StepContext) -> bool:
    """Whether anybody compares this replica's hash: with local steps, for a joiner, or among several replicas."""
    if context.setup.averaging.has_local_steps or context.now < context.held.hash_wanted_until:
        return True
    return any(member.peer_id != context.me.peer_id for member in context.view.replicas(context.me.stage))

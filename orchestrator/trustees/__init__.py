"""Trustees: their keys, what they believe of a store, and to whom they give their shares.

A trustee's program hands out *key shares* without asking its person. It gives a participant only the key shares of that
participant's own stage, and no new layers beyond its share. Except when a club changes its trustees, it also demands
proof that the run continues from this checkpoint or serves it.

If k is at most half of n, two separate sets of trustees can each give out layers without knowing of the other.

A run keeps a checkpoint whose export waits for consent, until it is exported or the request is withdrawn. That needs
the right to write to the store.
"""

HOOK_MODULES = (
    "orchestrator.trustees.asking",
    "orchestrator.trustees.consent",
    "orchestrator.trustees.key_folder",
    "orchestrator.trustees.owner_hooks",
    "orchestrator.trustees.stored_runs",
)

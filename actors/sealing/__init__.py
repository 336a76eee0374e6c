"""The participants of a sealed run: they leave proofs in the store, and ask trustees for the keys of their stages."""

HOOK_MODULES = ("actors.sealing.sealed_store", "actors.sealing.stored_proofs")

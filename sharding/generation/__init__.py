"""Generation by one stage: batches of pieces of many sequences, each with its key-value cache."""

HOOK_MODULES = ("sharding.generation.doctor_hooks",)

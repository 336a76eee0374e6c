"""Scheduled lies and wrong work, which test that the others notice them. Only a fault `lie` imports this folder.

`liar.py` changes what a participant says, and `cheats.py` what its shards compute. `fault_hooks.py` attaches both.
"""

HOOK_MODULES = ("actors.lies.fault_hooks",)

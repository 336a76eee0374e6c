"""The extension that answers requests through the stages of a run. See `serving/__init__.py`.

One served token: `gateway_socket.py` takes the request, `serving/entry.py` chooses a replica of each stage, and
`serving/replica.py` batches it for `generating_shard.py`. The last stage samples the token, and sends it to the first.
`accounting/` counts who has served it.

The core reaches it through `participant_hooks.py` and `shard_hooks.py`.
"""

HOOK_MODULES = (
    "actors.inference.participant_hooks",
    "actors.inference.shard_hooks",
)

"""Finds participants whose addresses nobody has given: through a file that they keep, or in the local network."""

HOOK_MODULES = ("actors.discovery.participant_hooks", "actors.discovery.site_hooks")

"""Joining a run that is under way: `tessera ticket`, `tessera join` and `tessera revoke`."""

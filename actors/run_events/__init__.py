"""What happens in a run, as typed records: one dataclass for each kind, with its fields and its sentence.

An event that only an extension raises, and that the core does not read, is in that extension's `events.py`. Journals
store an event with its sentence and the name of its class, so moving it changes nothing that is stored.
"""

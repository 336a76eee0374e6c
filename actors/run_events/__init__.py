"""What happens in a run, as typed records: one dataclass for each kind, with its fields and its sentence."""

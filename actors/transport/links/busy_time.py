"""The time covered by intervals that may overlap."""

from __future__ import annotations


class BusyTime:
    """Adds up the time in which at least one of some activities was under way."""

    def __init__(self) -> None:
        self.seconds = 0.0
        self._until = 0.0

    def add(self, began: float, ended: float) -> None:
        """Add an interval. Intervals come in the order of their ends; a gap before the last end is not filled later."""
        self.seconds += max(0.0, ended - max(began, self._until))
        self._until = max(self._until, ended)


class TransferTime(BusyTime):
    """The time in which tensors were on their way to or from a participant."""

    def __init__(self) -> None:
        super().__init__()
        self.uploads = BusyTime()
        """The part in which they waited for its uplink."""

    def add_upload(self, began: float, ended: float) -> None:
        """Add an interval in which a tensor waited for the uplink."""
        self.add(began, ended)
        self.uploads.add(began, ended)

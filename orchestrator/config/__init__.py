"""The run config: its sections, how it is loaded, and the checks of its values."""

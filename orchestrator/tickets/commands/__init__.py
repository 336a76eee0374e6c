"""The commands that issue and use tickets."""

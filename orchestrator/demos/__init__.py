"""Two commands that show Tessera on one machine: `tessera quickstart` and `tessera open-demo`."""

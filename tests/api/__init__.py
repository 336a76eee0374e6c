"""The Python API, `tessera`."""

"""Reads the documents of one file. `formats.py` has the table of all formats, which names the reader of each."""

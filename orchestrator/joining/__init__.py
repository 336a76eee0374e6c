"""What a machine with a ticket needs to take part in a run, for the commands and for the Python API."""

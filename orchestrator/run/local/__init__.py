"""What runs on this machine: notes and claims of runs, and the local Ray cluster."""

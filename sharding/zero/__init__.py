"""How DeepSpeed's ZeRO is set up: its config, optimizer state on disk, and memory for its updates."""

"""A contributor's machine: its account, its GPUs, and its wait for admission."""

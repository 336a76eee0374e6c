"""What proves a finished run: its first participants, signed by the owner, and all decisions with their signatures."""

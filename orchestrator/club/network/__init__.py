"""How the commands of members reach each other, with or without a run."""

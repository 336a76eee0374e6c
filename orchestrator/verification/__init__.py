"""`tessera verify`: checks the decisions of a finished run, who has computed how much of it, and its report."""

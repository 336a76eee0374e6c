"""What a reader of the ledger has to know about the decisions of earlier releases."""

"""What a report keeps of its run beside steps and events: how it has begun, and the hook for the signed ledger."""

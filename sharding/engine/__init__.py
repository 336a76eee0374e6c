"""One shard of a stage: DeepSpeed engine, gradient accumulation, export and import of the state."""

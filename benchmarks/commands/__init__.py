"""The processor time of every command that ends by itself. benchmarks/studies/commands.md has the method."""

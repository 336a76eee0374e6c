"""The files of a checkpoint: names, indexes, receipts, the manifest.

- Parts divide a stage at multiples of 1/n of its bytes, rounded up to a row. File names contain the writer, so two
  writers of one part need not produce equal bytes.
- Data files have about 16 MiB, so each is written and retried whole. An entry is a slice of at most 4 MiB, as written
  by `torch.save`, so torch reads a stage's folder.
- The index gives each slice's position and a BLAKE3 hash for every 256 KiB. A reader of any layout fetches and verifies
  only what it needs. Torch's own index is a pickle, which Tessera never reads.
- The manifest has timeline, commit, run, time, the indexes' hashes, config, data position, seeds, protocol state,
  layout and its own hash. That detects damage, not manipulation. It has no absolute paths or credentials.
"""

"""The files of a checkpoint: names, indexes, receipts, the manifest.

    runs/<run>.json                       the claim
    tokenizer.json, tokenizer_config.json, tokenizer-<hash>.model
    t0000-c0000000120/                    timeline 0, commit 120
        manifest.json
        stage-0002/.metadata              for torch.distributed.checkpoint
        stage-0002/p0001-<writer>.index.json
        stage-0002/p0001-<writer>-00000.distcp

- Parts divide a stage at multiples of 1/n of its bytes, rounded up to a row. File names contain the writer, so two
  writers of one part need not produce equal bytes.
- Data files have about 16 MiB, so each is written and retried whole. An entry is a slice of at most 4 MiB, as written
  by `torch.save`, so torch reads a stage's folder.
- The index gives each slice's position and a BLAKE3 hash for every 256 KiB. A reader of any layout fetches and verifies
  only what it needs. Torch's own index is a pickle, which Tessera never reads.
- The manifest has timeline, commit, run, time, the indexes' hashes, config, data position, seeds, protocol state,
  layout and its own hash. That detects damage, not manipulation. It has no absolute paths or credentials.

A snapshot, and a state that one replica fetches from another, is a single file with the same index. A replica needs
free disk space for such a file.

With holders and local steps, founders store each round's average as a `.round` file, and a whole state at least every
64 rounds. After a crash, a founder loads that state and repeats the outer steps.

Version 1, whose folders begin with `h`, is read with these limits:

- The codec is `dense` unless the config chooses one.
- The start reads the corpus once more to compare it. With another corpus, the run goes on at the same sample number.
- `data.tokenizer=bpe` needs the same corpus.
- CSV files, and text with `\\r\\n` or a byte order mark, count as another corpus.

No complete checkpoint is overwritten. With an EMA, `model.<parameter>` is the average, and the trained weights are of
the kind `unaveraged`.
"""

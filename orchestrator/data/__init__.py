"""Training data, from the name in `data.source` to microbatches.

    corpus/     finds and selects the files of a source
    formats/    reads one file; `chats/` recognises the exports of chat programs
    rows/       finds the text or the token ids in a row, and recognises conversations
    tokens/     encodes documents, once on each machine
    stored/     shards, and other trainers' token ids
    samples/    makes microbatches

Memory grows only with the names of files and the number of conversations. But one chat of a messenger, and one PDF or
Word file, is held whole. A file of `zstd --long` needs its window, which is up to 2 GiB. Training directly on token ids
whose documents have no end tokens keeps 8 bytes for each document.
"""

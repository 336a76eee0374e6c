"""The public page of an open run: a static folder, with the signed records from which anybody can check it.

    index.html, run.json        what people and programs read (`html.py`, `summary.py`)
    now.json                    the state and its time, which open pages poll (`run_state.py`)
    preview.png, install/       the picture for links, and the wheel of the lab's release
    records/START.json          the genesis of each start of the run (`public_genesis.py`)
    records/START-N.jsonl       its decisions, in segments that only grow (`segments.py`)
    state.json                  what the writer needs to go on without reading the records again
    accounts/N.json             the part of that state that has stopped changing (`writer.py`)

`publisher.py` is the driver's thread, which calls `writer.py`. `check.py` is `tessera verify` for such a folder. Both
count credit with `standings.py`. `health.py` is `tessera status` for it.

To keep each update small, `run.json` has only the first 1,000 rows while the run trains, and the rows of those who
compute right now. `omitted_rows` says how many are left out. The last update of a run has all rows, and so does the
output of `tessera verify URL --all --json`.
"""

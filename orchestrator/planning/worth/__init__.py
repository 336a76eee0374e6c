"""What a run learns for its tokens: a scaling law, and the price of whatever saves bytes.

`prices.py` has each boundary's penalty. With Muon and an interval of 8, eight replicas in flowing rounds need 1.63
times the tokens; see "The cost of rounds" in benchmarks/studies/open_runs.md. Other rounds follow "Many replicas" in
benchmarks/studies/slow_links.md. A batch costs a factor of 1 + batch / critical batch (Power Lines, arXiv 2505.13738).

Compression between stages is counted as a smaller model, by "The settings of the open run" in
benchmarks/studies/open_runs.md, and int8 is free.

If a trial has found only an upper bound for a model's worth, the plan uses that bound, and is too kind.
"""

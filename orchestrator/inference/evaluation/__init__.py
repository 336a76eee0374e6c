"""`tessera eval`: judges a model by its loss on a file and by the tasks of lm-evaluation-harness."""

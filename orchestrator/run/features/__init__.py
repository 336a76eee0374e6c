"""What a driver does beside launching and watching. Each feature reaches it through the hooks of `feature.py`.

`choice.py` makes the features of a run, and `extension.py` is how an extension adds its own.
"""

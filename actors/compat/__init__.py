"""What only programs of earlier releases use. `checkpoint/compat/moved.py` leads their names here."""

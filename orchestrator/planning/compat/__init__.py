"""What only programs of earlier releases use."""

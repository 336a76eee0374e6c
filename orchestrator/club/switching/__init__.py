"""A club of labs continues its training from a sealed checkpoint with another cut, as the labs' jobs come and go."""

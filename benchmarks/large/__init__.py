"""Large models: frozen weights, memory, downloads, padding, and plans for cards at home."""

"""The constant batch and the readers of streams, as far as every front end needs them."""

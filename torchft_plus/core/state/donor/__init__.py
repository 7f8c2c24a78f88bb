"""The donor's side of state transfer: immutable versions and the server that serves them."""

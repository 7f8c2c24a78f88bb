"""The donor's side of state transfer: immutable snapshots and the server that serves them."""

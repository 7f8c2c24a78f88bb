"""The joiner's side of state transfer: the fetch, and the replay of the steps committed in the meantime."""

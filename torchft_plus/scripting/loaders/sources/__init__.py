"""The sources of batches behind a loader: one reader for each virtual rank, opened when it is needed."""

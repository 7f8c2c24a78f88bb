"""The checkpoint format of ``save_checkpoint`` and of autosaves."""

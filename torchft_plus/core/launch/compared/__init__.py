"""Whether a script has passed a comparison with its stock job (docs/scripts.md)."""

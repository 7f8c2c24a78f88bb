"""The error for an invalid run file, override or setting."""

_MOST_CHARACTERS = 4_000


class ConfigError(ValueError):
    """The run file or an override is invalid. The message names the key and the fix."""

    def __str__(self) -> str:
        """Return the message. If it quotes a huge key or value, leave out its middle."""
        text = super().__str__()
        half = _MOST_CHARACTERS // 2
        return text if len(text) <= _MOST_CHARACTERS else f"{text[:half]} ... {text[-half:]}"

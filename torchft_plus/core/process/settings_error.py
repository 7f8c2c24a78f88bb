"""The error that refuses a job. It ends the process with status 2, so the launcher does not restart it."""


class SettingsError(ValueError):
    """A setting is missing or wrong. The message names the setting and the fix."""

    __module__ = "torchft_plus.core.manager.settings"  # Its public home, which lower packages cannot import.

"""Converts what earlier releases stored to today's form, when it is loaded. docs/api.md lists the formats.

No other code knows an old format. The readers of what trainers and launchers store are in ``torchft_plus.migrations``.
"""

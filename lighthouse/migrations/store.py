"""Upgrades the schema of the Lighthouse's SQLite store."""

from __future__ import annotations

import sqlite3

from lighthouse.common.formats import FormatError

_UPGRADES = {
    2: "ALTER TABLE job ADD COLUMN gone TEXT NOT NULL DEFAULT '[]'",
    3: "ALTER TABLE job ADD COLUMN finished TEXT NOT NULL DEFAULT 'null'",
    4: "ALTER TABLE job ADD COLUMN offenders TEXT NOT NULL DEFAULT '[]'",
}
"""The statement that leads from each version to the next. Releases up to 0.4.0 wrote version 3, and up to 0.7.0 version 4."""


def upgrade(database: sqlite3.Connection, name: str, version: int, newest: int) -> None:
    """Bring the tables from ``version`` to ``newest``, within the caller's transaction. Raises FormatError."""
    if version < min(_UPGRADES):
        raise FormatError(f"{name} has format version {version}, which no release wrote: delete it")
    for step in range(version, newest):
        database.execute(_UPGRADES[step])

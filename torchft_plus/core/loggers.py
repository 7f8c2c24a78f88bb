"""Loggers that keep their released names, wherever their modules move.

Users configure loggers by name, so a module spells out its logger's name instead of using ``__name__``.
Release 0.6.0 renamed most loggers. Those have two names, and each record follows the names that the user has configured.
"""

from __future__ import annotations

import copy
import functools
import logging
from collections.abc import Iterator
from typing import Any, cast

_PACKAGE = "torchft_plus"


@functools.cache
def get_logger(name: str, former: str | None = None) -> logging.Logger:
    """Return the logger ``torchft_plus.NAME``. If release 0.5.0 called it ``torchft_plus.FORMER``, it obeys both names."""
    if former is None:
        return logging.getLogger(f"{_PACKAGE}.{name}")
    return _RenamedLogger(name, former)


class _RenamedLogger(logging.Logger):
    """Logs through the ordinary loggers of both names, and changes neither.

    A name with settings of its own behaves as if it were the only one. If neither has any, the present name is used.
    The settings are read for each record, because ``logging`` does not announce a change.
    """

    def __init__(self, name: str, former: str) -> None:
        super().__init__(f"{_PACKAGE}.{name}")
        self._arguments = (name, former)
        self._present = get_logger(name)
        self._former = get_logger(former)
        # No configuration names this one, so it is disabled exactly if ``disable_existing_loggers`` has been applied.
        self._unnamed = get_logger(f"_unnamed.{name}")
        self.parent = self._present

    def __reduce__(self) -> tuple[Any, ...]:
        return get_logger, self._arguments

    def isEnabledFor(self, level: int) -> bool:
        # These two answers are cached, which keeps most disabled calls from reading the settings.
        if not (self._present.isEnabledFor(level) or self._former.isEnabledFor(level)):
            return False
        return not self.disabled and any(source.isEnabledFor(level) for source in self._sources())

    def handle(self, record: logging.LogRecord) -> None:
        """Give the record once to each handler that one of the names leads to."""
        served: set[logging.Handler] = set()
        for source in self._sources():
            if (passed := _passed_by(source, record)) is None:
                continue
            by_name: dict[str, list[logging.Handler]] = {}
            for handler in _handlers_of(source):
                if handler not in served:
                    served.add(handler)
                    by_name.setdefault(self._name_for(handler, passed), []).append(handler)
            for name, handlers in by_name.items():
                _deliver(_renamed(passed, name), handlers)

    def _sources(self) -> list[logging.Logger]:
        """Return the loggers whose settings apply."""
        sources = [self._present, self._former]
        if self._unnamed.disabled:
            # A configuration for one release has disabled the other release's name only because it does not know it.
            sources = [source for source in sources if not source.disabled]
        return [source for source in sources if _is_configured(source)] or sources[:1]

    def _name_for(self, handler: logging.Handler, record: logging.LogRecord) -> str:
        """Return the record's name, or the other one if the handler has a ``logging.Filter`` that selects only that."""
        selectors = [cast(logging.Filter, one) for one in handler.filters if type(one) is logging.Filter]
        for name in (record.name, self._present.name, self._former.name):
            if all(selector.filter(_renamed(record, name)) for selector in selectors):
                return name
        return record.name


def _is_configured(source: logging.Logger) -> bool:
    """Return whether the logger or a parent has a setting. The package's logger and the root serve both names alike."""
    if source.disabled or source.filters:
        return True
    logger: logging.Logger | None = source
    while logger is not None and "." in logger.name:
        if logger.level or logger.handlers or not logger.propagate:
            return True
        logger = logger.parent
    return False


def _passed_by(source: logging.Logger, record: logging.LogRecord) -> logging.LogRecord | None:
    """Return the record as the logger would pass it to its handlers, or None if its level or a filter rejects it."""
    if not source.isEnabledFor(record.levelno):
        return None
    own = _renamed(record, source.name)
    answer = cast(object, source.filter(own))
    if isinstance(answer, logging.LogRecord):  # A filter may replace the record.
        return answer
    return own if answer else None


def _renamed(record: logging.LogRecord, name: str) -> logging.LogRecord:
    renamed = copy.copy(record)
    renamed.name = name
    return renamed


def _handlers_of(source: logging.Logger) -> Iterator[logging.Handler]:
    if not source.hasHandlers() and logging.lastResort is not None:
        yield logging.lastResort
    logger: logging.Logger | None = source
    while logger is not None:
        yield from logger.handlers
        logger = logger.parent if logger.propagate else None


def _deliver(record: logging.LogRecord, handlers: list[logging.Handler]) -> None:
    """Go through ``callHandlers``, which ``queued_logging`` wraps to keep handlers off the vital threads."""
    carrier = logging.Logger(record.name)
    carrier.handlers = handlers
    carrier.callHandlers(record)

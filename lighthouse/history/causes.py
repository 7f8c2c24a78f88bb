"""Groups failures by their cause and by their host. Pure."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable

from lighthouse.history.timeline import Failure

NO_HOST = "unknown"
_WORD = re.compile(r"exit status \d+|\w+")
_VARIES = re.compile(r"[0-9a-f]+|tmp\w+|[KMGT]i?B|bytes|nan|inf", re.IGNORECASE)
"""Parts of addresses, temporary names, the units of sizes, and numbers without digits."""
_KEPT_WITH_DIGITS = re.compile(r"exit status \d+|SIG\w+|\w+(?:Error|Exception)")
_WITHOUT_WARNING = ("SIGKILL", "out of memory")
"""A rank that ends in these ways cannot say why, so its last line is ordinary output."""


def cause_of(failure: Failure) -> str:
    """Return a key that two failures share if they differ only in their group, host, numbers and addresses."""
    is_from_outside = failure.injected or any(manner in failure.what for manner in _WITHOUT_WARNING)
    text = failure.what if is_from_outside else f"{failure.what} {failure.message}"
    names = {*_WORD.findall(failure.replica_id), *_WORD.findall(failure.host)}
    words = [word for word in _WORD.findall(text) if not _varies(word) and word not in names]
    return " ".join(["injected"] * failure.injected + words)


def _varies(word: str) -> bool:
    if _KEPT_WITH_DIGITS.fullmatch(word):
        return False
    return any(map(str.isdigit, word)) or _VARIES.fullmatch(word) is not None


def manner_without_group(failure: Failure) -> str:
    """Turn "replica_1.0 died (SIGKILL)" into "died (SIGKILL)"."""
    manner = re.sub(rf"^{re.escape(failure.replica_id)}(\.\d+)? ", "", failure.what)
    return f"{manner}, injected" if failure.injected else manner


def grouped[T](items: Iterable[T], key: Callable[[T], str]) -> dict[str, list[T]]:
    """Return the items of each key in their order, with the most frequent key first."""
    groups: dict[str, list[T]] = {}
    for item in items:
        groups.setdefault(key(item), []).append(item)
    return dict(sorted(groups.items(), key=lambda group: -len(group[1])))


def host_counts(failures: Iterable[Failure]) -> list[str]:
    """Return entries such as "n2 x 3", with the most frequent host first."""
    by_host = grouped(failures, lambda failure: failure.host or NO_HOST)
    return [f"{host} x {len(group)}" for host, group in by_host.items()]

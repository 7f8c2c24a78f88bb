"""The JSON that ``launch.alert_command`` gets, which docs/alerts.md describes. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Any

from torchft_plus.core.launch.alerts.conditions import Alert, Kind

FORMAT = 1
_LONGEST_MESSAGE = 1000
_SHORTEST_SECRET = 6
"""A shorter value, such as "1" or "INFO", is part of too many other words."""
_SECRET_NAME = re.compile(
    r"TOKEN|SECRET|PASS|CREDENTIAL|AUTH|COOKIE|BEARER|HOOK|(KEYS?|DSN|SAS|JWT|_PAT|_PW)(?![A-Z])",
    re.IGNORECASE,
)
_LOGIN_IN_URL = re.compile(r"(?<=://)[^/\s]*@")
_QUERY_IN_URL = re.compile(r"(://[^\s?]*\?)[^\s)'\"]*")
_SEQUELS = {
    True: "It is launched again",
    False: "It is not launched again",
    None: "Its scheduler may launch it again",
}


def end_alert(status: int, summary: Mapping[str, Any], reason: str, continues: bool | None) -> Alert:
    """Return the alert for the end of a launch.

    Args:
        status: its exit status.
        summary: the contents of its summary.json. Empty if it has ended too early to have one.
        reason: why it has ended, if the summary does not say.
        continues: whether another launch follows, or None if a scheduler decides that later.
    """
    steps_per_commit = summary.get("steps_per_commit", 1)
    step = summary.get("steps", 0) * steps_per_commit
    saved_step = (summary.get("saved_step") or 0) * steps_per_commit or None
    if summary.get("finished"):
        outcome = "finished"
        reason = summary.get("lost_output") or "; ".join(summary.get("reservations", ()) if status else ())
    else:
        outcome = "stopped" if summary.get("stopped") else "failed"
        reason = summary.get("reason") or reason
    when = f" at step {step}" if step else " before its first step" * bool(summary)
    sentences = [
        f"has {outcome}{when}, with status {status}" + f": {reason.removesuffix('.')}" * bool(reason)
    ]
    if outcome != "finished":
        if saved_step is not None:
            sentences.append(f"Step {saved_step} is saved")
        sentences.append(_SEQUELS[continues])
    details = {"outcome": outcome, "exit_code": status, "continues": continues, "saved_step": saved_step}
    return Alert(Kind.ENDED, ". ".join(sentences), step, details)


def secrets_in(environment: Mapping[str, str], known: Iterable[str]) -> list[str]:
    """Return the values that no message may have: the ``known`` ones, and those of variables with telling names."""
    named = (value for name, value in environment.items() if _SECRET_NAME.search(name))
    return [value for value in (*known, *named) if len(value) >= _SHORTEST_SECRET]


def without_secrets(text: str, secrets: Iterable[str]) -> str:
    """Return ``text`` as one printable line of limited length. It may quote any error of the user's program."""
    for secret in sorted(secrets, key=len, reverse=True):
        text = text.replace(secret, "***")
    text = _QUERY_IN_URL.sub(r"\1***", _LOGIN_IN_URL.sub("***@", text))
    line = " ".join("".join(sign if sign.isprintable() else " " for sign in text).split())
    if len(line) <= _LONGEST_MESSAGE:
        return line
    half = _LONGEST_MESSAGE // 2 - 3  # The end says what follows.
    return f"{line[:half]} ... {line[-half:]}"


def payload(alert: Alert, run: str, folder: str, time: float, secrets: Iterable[str]) -> dict[str, object]:
    """Return the JSON object for ``alert`` of the run with the name ``run``."""
    return {
        "format": FORMAT,
        "event": alert.kind.value,
        "message": without_secrets(f"The run {run} {alert.text.removesuffix('.')}.", secrets),
        "run": run,
        "folder": folder,
        "time": time,
        "step": alert.step,
        **alert.details,
    }

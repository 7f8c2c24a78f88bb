"""Turns settings into flat texts that may be stored and printed: without secrets, and without what differs in every launch.

A value under the name of a secret is dropped. Any other that might be a secret is replaced by a mark, which shows that it
has changed. The mark is a digest of only 16 bits, which countless values share. Pure.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import cast

from torchft_plus.core.process.command import Command, digest

HIDDEN = "(hidden)"
GIVEN_VARIABLE = "TORCHFT_PLUS_GIVEN_VARIABLES"
"""The names in ``launch.env``, with "=" between them, which no name can have. Each of their values counts as a secret."""
_MOST_SETTINGS = 1500
_MOST_CHARACTERS = 120
_SHORTEST_SECRET = 6
_SECRET_NAME = re.compile(
    r"secret|passw|passphrase|credential|authoriz|cookie|webhook|bearer|(api|access|private).?key"
    r"|(?<![a-z])(pass|pwd|pw|pin|pat|auth|dsn|key|keys|sas|jwt)(?![a-z])"
    r"|(?<!bos_)(?<!eos_)(?<!pad_)(?<!unk_)(?<!per_)token(?!s|iz|.(id|dispatch|budget|count|limit))",
    re.IGNORECASE,
)
_MAY_BE_A_NUMBER = re.compile(r"secret|pass|(?<![a-z])(pwd|pw|pin)(?![a-z])", re.IGNORECASE)
_SMALL_NUMBER = re.compile(r"true|false|none|-?\d{1,5}((\.\d+)?(e[-+]\d+)?)")
_LIKE_A_SECRET = re.compile(
    r"[\s@]|[A-Za-z0-9]{20}|[0-9a-fA-F-]{32}|(?<![A-Za-z])(sk|pk|hf|gh[pousr]|glpat|xox.)[-_][\w-]{12}"
    r"|(?=[A-Za-z0-9/+]*[A-Z])(?=[A-Za-z0-9/+]*[0-9])[A-Za-z0-9/+]{40}"
)
_CAMEL_CASE = re.compile(r"(?<![\w/+-])[a-z]{0,12}([A-Z]{1,4}[a-z]{2,12}){2,}(?![\w/+-])")
_NUMBER = re.compile(r"[-+]?(\d{1,15}(\.\d{0,20})?|\.\d{1,20})(e[-+]?\d{1,3})?", re.IGNORECASE | re.ASCII)
_OF_THE_LAUNCH = re.compile(
    r"(^|[-_.])(port|bind|master.addr|(job|run|rdzv).?id|rdzv.endpoint|(replica|group).?(id|index|rank)|(local|node).rank"
    r"|lighthouse)$",
    re.IGNORECASE,
)
_JOB_VARIABLES = ("SLURM_JOB_ID", "SKYPILOT_TASK_ID", "TORCHFT_PLUS_RUN_ID", "TORCHELASTIC_RUN_ID")
_SHORTEST_JOB_ID = 4


class ShownSettings:
    """Collects the settings of one process.

    Args:
        environment: its variables. The values of those with a secret's name are hidden wherever they appear, and so
            are those of ``GIVEN_VARIABLE``.
        run_folder: the launch's.
    """

    def __init__(self, environment: Mapping[str, str], run_folder: str) -> None:
        self.values: dict[str, str] = {}
        self._secrets = [
            value
            for name, value in environment.items()
            if _SECRET_NAME.search(name) and len(value) >= _SHORTEST_SECRET and not name.endswith("PWD")
        ]
        given = (environment.get(name, "") for name in environment.get(GIVEN_VARIABLE, "").split("="))
        self._given = [value for value in given if len(value) >= _SHORTEST_SECRET]
        self._run_folder = run_folder
        self._job_ids = {
            name: value
            for name in _JOB_VARIABLES
            if len(value := environment.get(name, "")) >= _SHORTEST_JOB_ID
        }

    def add(self, key: str, value: object, only_numbers: bool = False) -> None:
        """Add a plain value, or each entry of a table. With ``only_numbers``, every text counts as a possible secret."""
        if isinstance(value, Mapping) and value:
            for name, entry in cast("Mapping[object, object]", value).items():
                self.add(f"{key}.{name}" if key else str(name), entry, only_numbers)
        elif not _OF_THE_LAUNCH.search(key) and len(self.values) < _MOST_SETTINGS:
            text = self._text(value, only_numbers)
            # As in max_token_length or num_key_value_heads.
            is_harmless = _SMALL_NUMBER.fullmatch(text) and (
                text.isalpha() or not _MAY_BE_A_NUMBER.search(key)
            )
            name = ".".join(self._mark_if_doubtful(part.replace(" ", "_"), part) for part in key.split("."))
            self.values[name] = HIDDEN if _SECRET_NAME.search(key) and not is_harmless else text

    def add_secret(self, key: str, value: object) -> None:
        """Add only a mark for a value that counts as a secret, or for each entry of such a table."""
        if isinstance(value, Mapping):
            for name, entry in cast("Mapping[object, object]", value).items():
                self.add_secret(f"{key}.{name}", entry)
        else:
            self.add(key, f"secret {value}", only_numbers=True)

    def add_arguments(self, arguments: Sequence[str]) -> None:
        """Add a script's arguments, by the names of their options."""
        options: dict[str, list[str]] = {}
        for word in Command(["", *arguments]).arguments:
            # Its "=" or "-" does not make the value of a secret an option.
            is_secret_value = _SECRET_NAME.search(word.follows) and not word.text.startswith("--")
            options.setdefault(word.follows if is_secret_value else word.option, []).append(word.value)
        for option, values in options.items():
            given = list(filter(None, values))
            # "-p" or a position does not say what the value is, and "-pVALUE" looks like a name.
            is_short = option.startswith("-") and not option.startswith("--")
            if is_short and len(option) > 4:
                self.add(option[:2], [option, *given], only_numbers=True)
            else:
                self.add(option, given or True, only_numbers=is_short or option.startswith("argument "))

    def _text(self, value: object, only_numbers: bool) -> str:
        if isinstance(value, list | tuple):
            texts = [self._text(one, only_numbers) for one in cast("Iterable[object]", value)]
            text = texts[0] if len(texts) == 1 else f"[{', '.join(texts)}]"
        elif isinstance(value, Mapping):
            entries = cast("Mapping[object, object]", value).items()
            shown = (
                f"{self._text(str(name), False)} = {HIDDEN if _SECRET_NAME.search(str(name)) else self._text(entry, only_numbers)}"
                for name, entry in entries
            )
            text = f"{{{', '.join(shown)}}}"
        elif value is None or isinstance(value, bool):
            text = str(value).lower()
        elif isinstance(value, int | float):
            text = repr(value)
        else:
            text = self._word(str(value), only_numbers)
        return text if len(text) <= _MOST_CHARACTERS else f"{text[: _MOST_CHARACTERS - 20]}... {_mark(text)}"

    def _word(self, text: str, only_numbers: bool) -> str:
        if any(secret in text for secret in self._secrets):
            return HIDDEN
        if any(value in text for value in self._given):
            return _mark(text)
        if text.lower() in ("true", "false"):
            return text.lower()
        if self._run_folder:
            text = re.sub(rf"{re.escape(self._run_folder)}(?![^/])", "RUN_FOLDER", text)
        if _NUMBER.fullmatch(text) and math.isfinite(float(text)) and text not in self._job_ids.values():
            return repr(int(text) if text.lstrip("+-").isdecimal() else float(text))
        for name, job_id in self._job_ids.items():
            text = re.sub(rf"(?<![0-9A-Za-z]){re.escape(job_id)}(?![0-9A-Za-z])", f"${name}", text)
        text = without_credentials(text)
        if only_numbers or text.startswith("http") or (re.search("[=:]", text) and _SECRET_NAME.search(text)):
            return _mark(text)
        return self._mark_if_doubtful(text, text) or '""'

    @staticmethod
    def _mark_if_doubtful(examined: str, text: str) -> str:
        without_names = _CAMEL_CASE.sub("", examined[: 4 * _MOST_CHARACTERS])
        is_doubtful = _LIKE_A_SECRET.search(without_names) or not text.isprintable()
        return _mark(text) if is_doubtful else text


def without_credentials(text: str) -> str:
    """Remove the user, the password and the query from any URL in ``text``."""
    if "://" not in text:
        return text
    return re.sub(r"\?\S*", "", re.sub(r"://\S*@", "://", text))


def _mark(text: str) -> str:
    return f"(hidden {digest(text)[:4]})"

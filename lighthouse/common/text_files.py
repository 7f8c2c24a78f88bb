"""Decodes text files that users write."""

import codecs


def decode(data: bytes) -> str:
    """Decode UTF-8, or UTF-16 if a byte order mark says so, as in files from PowerShell. The mark is dropped.

    Raises:
        UnicodeDecodeError: it is neither.
    """
    is_utf16 = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    return data.decode("utf-16" if is_utf16 else "utf-8-sig")

"""Builds the dashboard as one self-contained HTML file, either live or with an embedded report."""

from __future__ import annotations

import base64
import hashlib
import json
from importlib import resources
from typing import Any


def document(report: dict[str, Any] | None = None) -> str:
    """Return the HTML. Without ``report``, the page streams from its server. Its policy blocks all other sources."""
    assets = resources.files("lighthouse.page") / "assets"
    html, style = ((assets / name).read_text(encoding="utf-8") for name in ("page.html", "page.css"))
    script = "".join(
        (assets / name).read_text(encoding="utf-8")
        for name in ("parts.js", "charts.js", "training.js", "page.js")
    )
    policy = f"default-src 'none'; img-src data:; connect-src 'self'; style-src {_hash(style)}; script-src {_hash(script)}"
    # Insert the report last, so that its text cannot be mistaken for a placeholder.
    parts = {
        "POLICY": policy,
        "STYLE": style,
        "SCRIPT": script,
        "REPORT": json.dumps(report).replace("<", "\\u003c"),
    }
    for name, text in parts.items():
        html = html.replace(f"${name}$", text, 1)
    return html


def _hash(text: str) -> str:
    return f"'sha256-{base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()}'"

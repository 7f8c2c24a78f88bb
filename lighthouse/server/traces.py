"""Sends an OpenTelemetry trace for each recovery (extra ``otel``). The standard OTEL variables set the endpoint."""

# The extra need not be installed where types are checked:
# pyright: reportMissingImports=false

from __future__ import annotations

import importlib
import logging
import os
from typing import Any

from lighthouse.common.deadlines import MONITORING_S
from lighthouse.history.timeline import HEALED, Failure

logger = logging.getLogger(__name__)

_VARIABLES = ("OTEL_EXPORTER_OTLP_ENDPOINT", "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT")


class Traces:
    """Does nothing, and imports nothing, unless an endpoint is set. Spans leave on a thread of the SDK."""

    def __init__(self) -> None:
        self._provider: Any = None
        if not any(map(os.environ.get, _VARIABLES)):
            return
        try:
            from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
            from opentelemetry.sdk.resources import Resource
            from opentelemetry.sdk.trace import TracerProvider
            from opentelemetry.sdk.trace.export import BatchSpanProcessor
        except ImportError:
            logger.warning(
                '%s is set, but no traces are sent: pip install "torchft-plus[otel]"', _VARIABLES[0]
            )
            return
        resource = Resource.create({"service.name": os.environ.get("OTEL_SERVICE_NAME", "torchft-plus")})
        self._provider = TracerProvider(resource=resource, shutdown_on_exit=False)
        self._provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter(timeout=MONITORING_S)))

    def send(self, job_id: str, failure: Failure) -> None:
        """Send the trace of a recovered failure, with one span between each two entries of its timeline."""
        if self._provider is None:
            return
        trace: Any = importlib.import_module("opentelemetry.trace")
        tracer = self._provider.get_tracer("torchft_plus")

        def at_ns(after_s: float) -> int:
            return round((failure.time + after_s) * 1e9)

        attributes = {
            "job_id": job_id,
            "replica_id": failure.replica_id,
            "what": failure.what,
            "step": failure.step,
        }
        root = tracer.start_span("recovery", start_time=at_ns(0), attributes=attributes)
        context = trace.set_span_in_context(root)
        since_s = 0.0
        for entry in sorted(failure.moments, key=lambda entry: entry.after_s):
            span = tracer.start_span(
                entry.name, context, start_time=at_ns(since_s), attributes={"note": entry.note}
            )
            since_s = max(since_s, entry.after_s)
            span.end(at_ns(since_s))
        root.end(at_ns(failure.after(HEALED) or since_s))

    def close(self) -> None:
        """Flush the remaining spans."""
        if self._provider is not None:
            self._provider.shutdown()

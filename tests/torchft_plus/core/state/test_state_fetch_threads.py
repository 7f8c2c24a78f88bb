"""How a fetch waits, retries and ends. Donors and connections are real; hooks fix the order of their threads."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from state_replicas import InBackground, apply, head_at, serve, until

from torchft_plus.core.state.errors import StalledError
from torchft_plus.core.state.joiner import fetch as module
from torchft_plus.core.state.joiner.donor_connection import DonorConnection, DonorRefusal
from torchft_plus.core.state.joiner.fetch_worker import FetchWorker
from torchft_plus.core.state.transport.http import Stream
from torchft_plus.state import StateError, StateRegistry, StateServer

HEAD = head_at(3)
DEADLINE_S = 30.0
NEVER_S = 600


def raising(error: Exception) -> Callable[..., None]:
    def call(*_: object) -> None:
        raise error

    return call


def registry_of(tensor: torch.Tensor, lr: float = 0.1) -> StateRegistry:
    registry = StateRegistry()
    registry.register_tensors("x", lambda: {"a": tensor})
    registry.register_values("lr", lambda: lr, lambda _: None)
    return registry


class Rig:
    """One joiner and its donors. The fetch's clock is frozen, and waits that should be interrupted are long."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.patch, self.now_s, self.cancel = patch, 100.0, threading.Event()
        self.tensor = torch.zeros(16)
        self.registry = registry_of(self.tensor)
        self.servers: list[StateServer] = []
        self.connections: list[DonorConnection] = []
        self.before(DonorConnection, "__init__", lambda one, *_: self.connections.append(one))
        self.before(module._Fetch, "run", lambda one, _: setattr(self, "host", one))
        patch.setattr(module, "time", SimpleNamespace(monotonic=lambda: self.now_s))
        patch.setattr(module, "_POLL_S", 0.002)

    def before(self, owner: object, name: str, hook: Callable[..., object], donor: str = "") -> None:
        """Call ``hook`` before each call of a method; with ``donor``, only on the threads for that donor."""
        real = getattr(owner, name)

        def call(*arguments: object) -> object:
            if threading.current_thread().name.endswith(donor):
                hook(*arguments)
            return real(*arguments)

        self.patch.setattr(owner, name, call)

    def calls(self, owner: object, name: str) -> list[Any]:
        """Return a list that collects the last argument of each later call."""
        seen: list[Any] = []
        self.before(owner, name, lambda *arguments: seen.append(arguments[-1]))
        return seen

    def donor(self, value: float = 1.0, lr: float = 0.1) -> str:
        self.servers.append(StateServer(registry_of(torch.full((16,), value), lr)))
        serve(self.servers[-1], HEAD)
        return self.servers[-1].address

    def patient(self) -> None:
        self.patch.setattr(module, "CHOICE_GRACE_S", NEVER_S)

    def fetch(self, *donors: str, **options: Any) -> Any:
        return self.start(*donors, **options).result(DEADLINE_S)

    def start(self, *donors: str, **options: Any) -> InBackground:
        options = {
            "transfer_stall_ms": 1000 * NEVER_S,
            "connections_per_donor": 1,
            "cancel": self.cancel,
        } | options
        given = {name: value for name, value in options.items() if value is not None}

        def run() -> object:
            try:
                return module.fetch_state(self.registry, HEAD, donors, **given)
            finally:
                assert not any(thread.is_alive() or not thread.daemon for thread in self.host._threads)
                assert (
                    all(one._stream.socket.fileno() == -1 for one in self.connections) and not self.host._open
                )

        return InBackground(run)

    def cancelled(self, running: InBackground) -> None:
        self.cancel.set()
        with pytest.raises(StateError, match="it was cancelled"):
            running.result(DEADLINE_S)


@pytest.fixture(name="rig")
def _rig(monkeypatch: pytest.MonkeyPatch) -> Iterator[Rig]:
    yield (rig := Rig(monkeypatch))
    rig.cancel.set()
    for server in rig.servers:
        server.close()


def test_a_fetch_reports_what_it_did_and_returns_without_waiting_for_a_poll(rig: Rig) -> None:
    donor, progress, roles = rig.donor(), [], rig.calls(module, "become_helper")
    rig.patch.setattr(module, "_POLL_S", NEVER_S)
    rig.before(FetchWorker, "run", lambda _: setattr(rig, "now_s", 102.0))
    report = rig.fetch(donor, on_progress=lambda *told: progress.append(told), cancel=None)
    assert (report.donors, report.seconds, report.notes, progress) == ((donor,), 2.0, (), [(64, 64)])
    assert roles == ["state"] and not rig.registry.holds_state
    apply(rig.registry, report)
    assert rig.tensor.tolist() == [1.0] * 16


@pytest.mark.parametrize("call", ["manifest", "ask"])
@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (TimeoutError(), StalledError),
        (DonorRefusal(503, "not yet"), StalledError),
        (DonorRefusal(404, "gone"), StateError),
        (ConnectionRefusedError(), StateError),
    ],
)
def test_a_failed_fetch_says_whether_more_time_might_help(
    rig: Rig, call: str, error: Exception, kind: type
) -> None:
    rig.before(DonorConnection, call, raising(error))
    with pytest.raises(StateError) as failure:
        rig.fetch(rig.donor(), wait_ms=0)
    assert failure.type is kind


@pytest.mark.parametrize("patience", [None, 4])
def test_patience_lengthens_the_waits_for_a_donor_but_not_connecting_or_keeping_alive(
    rig: Rig, patience: int | None
) -> None:
    limits, renewals = [], rig.calls(module, "_kept_alive")
    rig.before(Stream, "connect", lambda stream, _: limits.append(stream._timeout_s))
    rig.before(DonorConnection, "manifest", lambda one, _: limits.append(one._stream._timeout_s))
    rig.fetch(rig.donor(), transfer_stall_ms=10_000, _patience=patience)
    factor = patience or 1
    assert (limits, rig.host._wait_ms, renewals) == ([10, 10 * factor], 40_000 * factor, [5])


def test_a_fetch_without_donors_fails_immediately() -> None:
    with pytest.raises(StateError, match="there is no donor"):
        module.fetch_state(StateRegistry(), HEAD, [])


@pytest.mark.parametrize(
    ("cores", "donors", "given", "width"),
    [(3, 1, None, 2), (2, 1, None, 1), (16, 1, None, 8), (3, 2, None, 2), (16, 2, None, 8), (2, 2, 3, 6)],
)
def test_the_number_of_connections_follows_the_donors_the_cores_and_the_setting(
    rig: Rig, cores: int, donors: int, given: int | None, width: int
) -> None:
    rig.patient()
    rig.patch.setattr(module, "cores_of_rank", lambda: cores)
    rig.patch.setattr("torchft_plus.core.state.donor.session.cores_of_rank", lambda: cores)
    rig.patch.setattr(module.Stripes, "pieces", 1000)
    rig.before(
        FetchWorker, "run", lambda _: until(lambda: len(workers) >= width)
    )  # A single worker could otherwise finish the fetch.
    workers, plans = rig.calls(FetchWorker, "run"), rig.calls(StateRegistry, "plan_load")
    rig.fetch(*(rig.donor() for _ in range(donors)), connections_per_donor=given)
    assert (len(workers), rig.host.width, len(plans)) == (width, width, 1)


@pytest.mark.parametrize(
    ("options", "each_s", "waits_ms", "grace_s"),
    [
        ({"transfer_stall_ms": None}, 29.0, [7_500, 7_500, 2_000, 0], 2.0),
        ({"transfer_stall_ms": 4_000, "wait_ms": 1_000}, 0.5, [1_000, 500, 0], 1.0),
        ({"wait_ms": 1_000}, 1 - 3 / 2048, [1_000, 1, 0], 2.0),
    ],
)
def test_a_donor_that_is_not_ready_is_asked_again_until_the_deadline(
    rig: Rig, options: dict[str, int], each_s: float, waits_ms: list[int], grace_s: float
) -> None:
    def not_yet(*_: object) -> None:
        assert len(asked) < 9
        rig.now_s += each_s
        raise DonorRefusal(503, "not yet")

    rig.before(DonorConnection, "manifest", not_yet)
    asked, graces = rig.calls(DonorConnection, "manifest"), rig.calls(module, "DonorChoice")
    with pytest.raises(StateError, match=r"could not be fetched: donor \S+ not yet$"):
        rig.fetch(rig.donor(), **options)
    assert (asked, graces) == (waits_ms, [grace_s])


@pytest.mark.parametrize(
    ("error", "tries"), [(DonorRefusal(404, "no"), 1), (ConnectionRefusedError("no"), 2)]
)
@pytest.mark.parametrize("where", ["open", "manifest"])
def test_a_donor_that_fails_is_named_and_not_waited_for(
    rig: Rig, where: str, error: Exception, tries: int
) -> None:
    bad, good = rig.donor(), rig.donor()
    rig.patient()
    rig.before(DonorConnection, where, raising(error), bad)
    report = rig.fetch(bad, good)
    assert (report.notes, report.donors, len(rig.connections)) == ((f"donor {bad}: no",), (good,), tries + 1)


@pytest.mark.parametrize(("odd", "what"), [({"value": 2.0}, "state"), ({"lr": 0.7}, "manifest")])
def test_a_donor_that_differs_is_not_used(rig: Rig, odd: dict[str, float], what: str) -> None:
    good, bad = rig.donor(), rig.donor(**odd)
    rig.patch.setattr(module, "CHOICE_GRACE_S", 0)
    rig.before(DonorConnection, "open", lambda _: until(lambda: rig.host._workers), bad)
    rig.before(FetchWorker, "run", lambda _: until(lambda: rig.host._ended_threads), good)
    (note,) = rig.fetch(good, bad).notes
    assert note.startswith(f"donor {bad}: its {what} differs from that of {good}")


def test_an_incomplete_fetch_reports_the_bytes_received(rig: Rig) -> None:
    rig.before(DonorConnection, "receive", raising(DonorRefusal(410, "let go")))
    with pytest.raises(StateError, match=r"\(0 of 64 bytes were received\): donor \S+ let go"):
        rig.fetch(rig.donor())


def test_memory_that_changes_after_verification_is_detected(rig: Rig) -> None:
    with pytest.raises(StateError, match="its digest differs from the donors"):
        rig.fetch(rig.donor(), on_progress=lambda *_: rig.tensor.zero_())


def test_a_donor_without_the_requested_transport_falls_back_to_http(
    rig: Rig, caplog: pytest.LogCaptureFixture
) -> None:
    rig.fetch(rig.donor(), transport=SimpleNamespace(name="pigeon", accept=None))
    assert "over HTTP instead of pigeon" in caplog.text


@pytest.mark.parametrize("bug", [False, True])
def test_a_silent_donor_delays_neither_the_result_nor_an_error(rig: Rig, bug: bool) -> None:
    good, asked = rig.donor(), rig.calls(DonorConnection, "open")
    rig.patch.setattr(module, "CHOICE_GRACE_S", 0)
    rig.before(FetchWorker, "run", lambda _: until(lambda: len(asked) >= 2))
    with socket.create_server(("127.0.0.1", 0)) as silent:
        donors = (good, f"127.0.0.1:{silent.getsockname()[1]}")
        if bug:
            with pytest.raises(KeyError):
                rig.fetch(*donors, on_progress=raising(KeyError()))
        else:
            assert rig.fetch(*donors).notes == ()


def test_the_donor_is_told_to_free_the_version_before_its_connection_is_cut(rig: Rig) -> None:
    over: list[bool] = []
    rig.before(DonorConnection, "release", lambda *_: over.append(rig.host._is_over()))
    rig.fetch(rig.donor())
    assert over == [False] and rig.servers[0].before_update() == 0


def test_a_cancel_ends_the_wait_for_the_other_donors_and_opens_nothing_more(rig: Rig) -> None:
    first, late = rig.donor(), rig.donor()
    rig.patient()
    opened, waiting = rig.calls(DonorConnection, "open"), rig.calls(module.DonorChoice, "wait_for_choice")
    rig.before(module._Fetch, "_connect", lambda *_: until(lambda: rig.host._ended_threads), late)
    running = rig.start(first, late)
    until(lambda: waiting)
    rig.cancelled(running)
    assert len(opened) == 1 and rig.registry.holds_state


def test_a_cancel_ends_the_pause_before_the_next_try(rig: Rig) -> None:
    rig.patch.setattr(module.Retries, "failed", lambda *_: NEVER_S)
    rig.before(DonorConnection, "open", raising(ConnectionResetError()))
    looks = rig.calls(module._Fetch, "_replace_slow")
    pauses, running = rig.calls(module._Fetch, "rest"), rig.start(rig.donor())
    until(lambda: pauses)
    looks.clear()
    until(lambda: len(looks) > 5)
    rig.cancelled(running)
    assert pauses == [NEVER_S]


def test_a_cancel_ends_a_worker_that_would_connect_again(rig: Rig) -> None:
    rig.before(DonorConnection, "ask", raising(ConnectionResetError()))
    pauses, running = rig.calls(module._Fetch, "rest"), rig.start(rig.donor())
    until(lambda: pauses)
    rig.cancelled(running)


def test_a_worker_that_pauses_is_woken_when_another_has_fetched_the_rest(rig: Rig) -> None:
    bad, good, pauses = rig.donor(), rig.donor(), rig.calls(module._Fetch, "rest")
    rig.patch.setattr(module.Retries, "failed", lambda *_: NEVER_S)
    rig.before(DonorConnection, "ask", raising(ConnectionResetError()), bad)
    rig.before(FetchWorker, "run", lambda _: until(lambda: pauses), good)
    assert rig.fetch(bad, good).donors == (good,)


def test_a_slow_donor_is_replaced_only_when_a_faster_one_is_idle(rig: Rig) -> None:
    slow, fast = rig.donor(), rig.donor()
    rig.patch.setattr("torchft_plus.core.state.joiner.fetch_worker._GRACE_SECONDS", 0)

    def stall_until_aborted(connection: DonorConnection, *_: object) -> None:
        until(lambda: connection._stream._aborted)
        connection._stream.abort()  # The other thread sets the flag before it shuts the socket down.

    rig.before(DonorConnection, "ask", stall_until_aborted, slow)
    asked, replaced = rig.calls(DonorConnection, "ask"), rig.calls(FetchWorker, "replace")
    looks = rig.calls(module._Fetch, "_replace_slow")

    def stay_busy(worker: FetchWorker) -> None:
        until(lambda: asked)
        worker.best_bytes_per_s = 1e9
        looks.clear()
        until(lambda: len(looks) > 2)
        assert not replaced

    rig.before(FetchWorker, "run", stay_busy, fast)
    report = rig.fetch(slow, fast)
    assert report.donors == (fast,) and "too slow at" in report.notes[0]

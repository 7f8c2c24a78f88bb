"""The page in a real Chromium, over a real run. With SCREENSHOTS=docs/page these tests make the pictures of the docs."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import shutil
import signal
import socket
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import jsonschema
import pytest
from cluster_run import PROGRAM, ROOT, ClusterRun, kill
from forked_run import ForkedRun
from made_up import BEGAN, begin, event, history_of, step, with_a_death
from run_security import TOKEN, make_tls
from support import forks
from support.terminal import terminal

from lighthouse.common.security import Security
from lighthouse.history.comparison import with_baseline
from lighthouse.history.event import Event
from lighthouse.history.model_reservations import HEADING
from lighthouse.history.report import report_of
from lighthouse.history.run import RunHistory
from lighthouse.history.stack_text import event_fields
from lighthouse.history.stacks import Frame, RankName, Stack
from lighthouse.page.document import document
from torchft_plus.core.launch.display.launcher_page import LauncherPage
from torchft_plus.core.launch.host.ports import PortPicker

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(400)]


def visit(browser: Any, link: str, **options: object) -> tuple[Any, list[str]]:
    """Return the page, and a list that collects errors and requests to other servers."""
    page, wrong = browser.new_context(**options).new_page(), []
    page.set_default_timeout(60_000)
    page.on("pageerror", lambda error: wrong.append(str(error)))
    page.on(
        "console",
        lambda said: (
            wrong.append(said.text) if said.type == "error" and "Failed to load" not in said.text else None
        ),
    )
    page.on(
        "request",
        lambda request: urlsplit(request.url).netloc == urlsplit(link).netloc or wrong.append(request.url),
    )
    page.goto(link)
    return page, wrong


def check_looks(page: Any, name: str = "") -> None:
    """Check that axe-core finds no violation, and that nothing overflows horizontally."""
    from axe_playwright_python.sync_playwright import Axe

    found = Axe().run(page)
    assert found.violations_count == 0, found.generate_report()
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
    if name and (folder := os.environ.get("SCREENSHOTS")):
        bands = page.locator("section", has=page.locator("#bands")).bounding_box()
        first_screen = {"x": 0, "y": 0, "width": 1280, "height": bands["y"] + bands["height"] + 8}
        page.screenshot(
            path=f"{folder}/{name}.png",
            clip=first_screen if name == "wide" else None,
            full_page=name == "wide",
        )


def ask(link: str, path: str, token: str = "", body: bytes | None = None, **headers: str) -> int:
    request = urllib.request.Request(
        link.partition("#")[0] + path, body, {"Authorization": f"Bearer {token}", **headers}
    )
    try:
        return urllib.request.urlopen(request, timeout=30).status
    except urllib.error.HTTPError as error:
        return error.code


@pytest.mark.long
def test_an_operator_watches_a_kill_drains_a_group_and_stops_the_run(
    browser: Any, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    run = ForkedRun(tmp_path, 3, 'env = { SLOW = "replica_2" }')
    run.preload = forks.COMMANDS  # With torch, triton would report leaks after the launcher's last line.
    request.addfinalizer(run.close)
    run.launch()
    run.await_all()
    link, write_link = run.tool("dashboard", "run").strip(), run.tool("dashboard", "run", "--write").strip()
    page, wrong = visit(browser, write_link, viewport={"width": 1280, "height": 900})
    page.get_by_text("slow:").wait_for()
    assert (
        page.locator("tr", has_text="slow:").get_attribute("data-key") == "replica_2"
        and "token" not in page.url
    )

    since = kill(run.life("replica_1")["pids"])
    page.locator("summary", has_text="replica_1").wait_for()
    page.locator("summary", has_text="back after").wait_for()
    shown = {
        row.split("\t")[1].partition(" (")[0]: float(row.split()[0])
        for row in page.locator("details tbody tr").all_inner_texts()
    }
    logged = {
        "group restarted": run.life("replica_1"),
        "state received from peers": run.events("replica_1.0", "fetched", since)[0],
        "group caught up": run.events("replica_1.0", "in_sync", since)[0],
        "group contributed again": run.events("replica_1.0", "commit", since, contributed=True)[0],
    }
    for name, told in logged.items():  # The clock offset is an estimate, which a busy machine can distort.
        assert shown[name] - shown["failure detected"] == pytest.approx(
            told["time"] - run.events("launcher", "exit")[0]["time"], abs=0.5
        )
    check_looks(page, "wide")
    assert "replica_2 is slow" in run.tool("top", "run", "--once")
    check_strangers(browser, run, link, write_link)

    page.get_by_role("button", name="Drain replica_0").press("Enter")
    page.keyboard.press("Escape")
    page.get_by_role("button", name="Drain replica_2").press("Enter")
    for key in ("Tab", "Enter"):
        page.keyboard.press(key)
    page.locator('tr[data-key="replica_2"]', has_text="left").wait_for()
    run.await_all(time.time(), ["replica_0", "replica_1"])
    assert "Stop the run" in page.locator("#stop").inner_text()
    page.locator("#stop").click()
    page.locator("#yes").click()
    assert run.launcher.wait(60) == 1 and (run.directory / "saved").exists()
    assert "An operator has stopped the run" in (run.directory / "launcher.out").read_text()
    page.locator("body[data-live=no]").wait_for()
    lines = (run.directory / "launcher.out").read_text().splitlines()
    (about_the_model,) = (line for line in lines if line.startswith(HEADING))
    assert "[ended_short]" in about_the_model  # No group has computed the drained group's batch.
    assert page.locator("#verdict").inner_text() == f"{lines[-1]} {about_the_model}"
    assert page.locator("#status").inner_text().endswith("ended, exit status 1")

    report = json.loads(run.tool("report", "run", "--json"))
    jsonschema.validate(report, json.loads((ROOT / "docs/report.schema.json").read_text()))
    assert [one["replica_id"] for one in report["failures"]] == ["replica_1"], "drain and stop are none"
    assert (run.directory / "launcher.out").read_text().splitlines()[-3:] == report["summary"][-3:]
    assert "Goodput" in run.tool("report", "run")
    saved, wrong_offline = visit(browser, (run.folder / "report.html").as_uri(), offline=True)
    assert saved.locator("figure").count() == 3 and saved.get_by_role("button", name="Drain").count() == 0
    assert wrong + wrong_offline == []


def check_strangers(browser: Any, run: ClusterRun, link: str, write_link: str) -> None:
    reader, _ = visit(browser, link, viewport={"width": 360, "height": 740}, color_scheme="dark")
    reader.locator("summary").first.wait_for()
    assert reader.get_by_role("button", name="Drain").count() == 0
    check_looks(reader, "narrow")
    reader.context.close()
    stranger, _ = visit(browser, link[:-4] + "0000")
    stranger.get_by_text("token is missing or wrong").wait_for()
    assert not stranger.locator("#run").is_visible()
    stranger.context.close()
    read, write, own = (
        link.partition("=")[2],
        write_link.partition("=")[2],
        (run.folder / "token").read_text().strip(),
    )
    assert [ask(link, path, token) for path in ("metrics", "api/report") for token in ("", own, read)] == [
        401,
        401,
        200,
    ] * 2
    stop, as_json = b'{"action": "stop"}', {"Content-Type": "application/json"}
    assert [ask(link, "api/action", read, stop, **as_json), ask(link, "api/action", write, stop)] == [
        403,
        415,
    ]
    junk = (
        b"[",
        b"[]",
        b'{"action": "burn"}',
        b'{"action": "gone", "replica_id": "nobody"}',
        b'{"action": "drain"}',
        b"[" * 3000,
    )
    assert {ask(link, "api/action", write, body, **as_json) for body in junk} == {400}
    with socket.create_connection((urlsplit(link).hostname, urlsplit(link).port), 30) as garbage:
        garbage.sendall(os.urandom(9_999))


@pytest.mark.long
@pytest.mark.skipif(shutil.which("tmux") is None, reason="tmux not found: install it")
def test_the_page_shows_two_jobs_under_tls_while_one_goes_silent(
    browser: Any, unlaunched_run: ForkedRun, tmp_path: Path
) -> None:
    run, address, tls = unlaunched_run, f"127.0.0.1:{PortPicker().pick()}", make_tls(tmp_path / "tls")
    run.environment |= Security(TOKEN, tls).environment() | {"TORCHFT_LIGHTHOUSE": address, "WORLD_SIZE": "1"}
    flags = [f"--bind={address}", "--store=memory", "--expected-replicas=1", "--timeout-ms=24000"]
    run.start("lighthouse", [*PROGRAM, "lighthouse", *flags])
    groups = {job: run.fork_trainer(job, REPLICA_ID=f"of_{job}", TORCHFT_PLUS_JOB_ID=job) for job in "ab"}
    run.until(lambda: "listening" in (tmp_path / "lighthouse.out").read_text(), "the Lighthouse")
    link = run.tool("dashboard", "--write").strip()
    with pytest.raises(Exception, match="net::ERR_"):
        visit(browser, link, ignore_https_errors=True)
    own = {"origin": link.partition("/#")[0], "certPath": tls.certificate, "keyPath": tls.key}
    page, wrong = visit(browser, link, ignore_https_errors=True, client_certificates=[own])

    def await_state(job: str, state: str) -> None:
        page.get_by_label("Job").select_option(job)
        page.locator(f'tr[data-key="of_{job}"]', has_text=state).wait_for()
        assert page.locator("#groups tbody tr").count() == 1

    for job in "ab":
        await_state(job, "training")
    with terminal(f"{shlex.join(PROGRAM)} top --job-id b", tmp_path, run.environment) as top:
        top.await_text("1 of 1 groups train")
        kill([groups["b"].pid], signal.SIGSTOP)
        assert top.await_text("0 of 1 groups train").count("groups train") == 1, "nothing stale"
        await_state("a", "training")
        await_state("b", "silent")
        page.get_by_role("button", name="Mark dead of_b").wait_for()
        kill([groups["b"].pid], signal.SIGCONT)
        await_state("b", "training")
        page.locator("#stop").click()
        page.locator("#yes").click()
        groups["b"].wait(60)
        await_state("a", "training")
    assert groups["a"].poll() is None and wrong == []


@contextlib.contextmanager
def served(history: RunHistory) -> Iterator[tuple[str, LauncherPage]]:
    """A launcher's page of this history, and the link to it."""
    address = f"127.0.0.1:{PortPicker().pick()}"
    with contextlib.closing(LauncherPage(address, "made up", Security())) as server:
        server.refresh(history, time.monotonic())
        link = f"http://{address}/"
        assert ask(link, "") == 200
        assert ask(link, "api/report", Host="foreign.example") == 403
        yield link, server


@pytest.mark.variants(ci=1)
@pytest.mark.parametrize("has_ended", [True, False])
def test_an_open_page_shows_the_verdict_or_else_that_its_server_has_gone(
    browser: Any, has_ended: bool
) -> None:
    history = with_a_death()
    history.add(event("launcher", 72.5, "chaos", action="fail_communicator", target="b.0"))
    with served(history) as (link, _):
        page, wrong = visit(browser, link)
        page.locator("#failures summary", has_text="b.0 had a communicator failure after step 60").wait_for()
        assert page.locator("svg .communicator line").count() == 3
        if has_ended:
            history.add(event("launcher", 73, "over", finished=True, exit_code=0, reservations=["it rained"]))
    page.locator("body[data-live=no]").wait_for()
    so_far = "THE MODEL OR ITS SAVES MAY BE AFFECTED: steps lacked a part of the global batch [short_steps]."
    verdict = "Exit status 0: the run finished, but it rained." if has_ended else so_far
    assert page.locator("#verdict").inner_text() == verdict
    assert ("does not answer" in page.locator("#status").inner_text()) != has_ended and not wrong


def test_a_running_job_shows_its_reservations_about_the_model(browser: Any) -> None:
    history = with_a_death()
    history.add(event("a", 72.5, "warning", text="", reservation="a doubt", code="same_data"))
    with served(history) as (link, _):
        page, wrong = visit(browser, link)
        listed = "steps lacked a part of the global batch [short_steps]; a doubt [same_data]."
        page.locator("#verdict.bad", has_text=f"MAY BE AFFECTED: {listed}").wait_for()
    assert not wrong


@pytest.mark.long
def test_the_timeline_marks_versions_migrations_and_spikes_and_shows_their_text_as_text(browser: Any) -> None:
    names, markup = ["replica_0", "replica_1", "replica_2"], "<img src=x onerror=alert(1)>"
    changes = {
        3: [
            event(
                "launcher", 5.5, "update", version=2, state="started", step=3, text="the update has started"
            )
        ],
        6: [
            event(
                "launcher", 8.5, "migration", replica_id="replica_1", state="done", text="replica_1 has moved"
            )
        ],
        9: [event("replica_2", 11.5, "spike", step=10, text=markup)],
    }
    steps = ([*step(names, n, 2 + n), *changes.get(n, ())] for n in range(1, 13))
    with served(history_of(begin(names, 99), *steps)) as (link, _):
        page, wrong = visit(browser, link)
        page.wait_for_selector("#marks li")
        assert [re.split("[◆▶▲] ", text)[1] for text in page.locator("#marks li").all_inner_texts()] == [
            f"spike at step 10: replica_2: {markup}",
            "migration at step 6: replica_1 has moved",
            "version at step 3: the update has started",
        ]
        assert page.locator("#marks img").count() == 0 and not wrong


def test_a_suspect_is_shown_with_its_host_its_evidence_and_its_repair_as_text(browser: Any) -> None:
    names = ["a", "b"]
    markup = "<img src=x onerror=alert(1)>"
    found = {"incarnation": "a", "ranks": [1], "hosts": ["gpu7"], "proven": True, "reason": markup}
    tests = [
        event("lighthouse", 4, "suspect", replica_id="b", **found),
        event("launcher", 5, "repair", replica_id="b", action="none", reason=markup),
    ]
    with served(history_of(begin(names, 99), step(names, 1, 3), tests)) as (link, _):
        page, wrong = visit(browser, link)
        page.wait_for_selector("#failures details")
        text = page.locator("#failures details").inner_text()
        assert "b was left out (a network fault at rank 1 on gpu7)" in text
        assert f"Evidence: {markup}" in text and f"leaves it waiting, since {markup}" in text
        assert page.locator("#groups .state.bad").all_inner_texts() == ["suspect"]
        assert page.locator("img").count() == 0 and not wrong


@pytest.mark.long
def test_a_thousand_groups_render_quickly_and_markup_in_names_is_escaped(browser: Any) -> None:
    names = ["<img src=x onerror=alert(1)>", *(f"replica_{index}" for index in range(1, 1_024))]
    death = [
        event("launcher", 14.5, "exit", replica_id="replica_777", first=True, signal="SIGKILL", host="<b>")
    ]
    history = history_of(
        begin(names, 99), *(step(names, n, 2 + n) for n in range(1, 13)), death, step(names[:777], 13, 16)
    )
    with served(history) as (link, _):
        page, wrong = visit(browser, link)
        page.locator("#groups tbody tr").first.wait_for()
        tools = page.context.new_cdp_session(page)
        tools.send("Performance.enable")
        used = {one["name"]: one["value"] for one in tools.send("Performance.getMetrics")["metrics"]}
        # Measure the renderer's CPU time, because wall time mostly reflects the machine's other work.
        assert 0.01 < used["ProcessTime"] < 3
        rows = page.locator("#groups tbody tr")
        assert rows.count() == 32 and rows.first.get_attribute("data-key") == "replica_777"
        page.get_by_role("button", name="Show more").click()
        assert rows.count() == 128
        page.get_by_label("Filter").fill("<img")
        assert rows.all_inner_texts()[0].startswith(names[0])
        assert page.locator("img, b").count() == 0 and wrong == []


def test_stacks_name_the_place_of_a_hang_and_are_escaped(browser: Any) -> None:
    names, main = ["replica_0", "replica_1"], Frame("/src/train.py", 90, "<module>")
    stuck = Frame("/src/<img src=x onerror=alert(1)></script>.py", 42, "load_batch")
    waiting = Frame("torchft_plus/core/manager/control/mailbox.py", 93, "wait", "torchft_plus")
    stacks = [
        Stack((RankName("replica_1", 1, "node7"),), (main, stuck)),
        Stack((RankName("replica_0", 0, "node6"), RankName("replica_0", 1, "node6")), (main, waiting)),
    ]
    found = Event(
        "launcher", 0, BEGAN + 20, "stacks", fields=event_fields(stacks, "overdue", 8, "step 9 is overdue")
    )
    history = history_of(begin(names, 99), *(step(names, n, 2 + n) for n in range(1, 9)), [found])
    jsonschema.validate(
        json.loads(json.dumps(report_of(history))), json.loads((ROOT / "docs/report.schema.json").read_text())
    )
    with served(history) as (link, _):
        page, wrong = visit(browser, link)
        title = page.locator("#stacks summary")
        assert title.inner_text().endswith(
            f"step 9 is overdue: replica_1.1 on node7 is at {stuck.file}:42 in load_batch"
        )
        title.click()
        assert "replica_0.0, replica_0.1 on node6 are waiting" in page.locator("#stacks pre").inner_text()
        assert page.locator("img").count() == 0 and wrong == []
        check_looks(page)


@pytest.mark.long
def test_the_scale_button_sends_a_valid_number(browser: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scale(_: object, job_id: str, replicas: object) -> str:
        return f"asked for {replicas!r}"

    monkeypatch.setattr(LauncherPage, "takes_actions", lambda _: True)
    monkeypatch.setattr(LauncherPage, "scale", scale)
    history = history_of(begin(["a", "b"], 9), step(["a", "b"], 1, 3))
    history.description.fields["max_replicas"] = 4
    with served(history) as (link, _):
        page, wrong = visit(browser, link, viewport={"width": 360, "height": 740})
        for number, is_valid in (("5", False), ("3", True)):
            page.get_by_label("Number of groups").fill(number)
            check_looks(page)
            page.get_by_role("button", name="Scale").click()
            assert page.locator("#confirm").is_visible() == is_valid
        page.locator("#yes").click()
        page.get_by_text("asked for 3").wait_for()
        assert wrong == []


@pytest.mark.long
def test_a_group_that_returns_during_the_confirmation_is_not_declared_gone(
    browser: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(LauncherPage, "takes_actions", lambda _: True)
    death = event("launcher", 4, "exit", replica_id="b", first=True, signal="SIGKILL", host="host of b")
    history = history_of(begin(["a", "b"], 9), step(["a", "b"], 1, 3), [death])
    with served(history) as (link, server):
        page, wrong = visit(browser, link)
        page.get_by_role("button", name="Mark dead b").click()
        page.locator("#yes").click()
        page.get_by_text("the launcher's dashboard is read-only").wait_for()
        page.get_by_role("button", name="Mark dead b").click()
        history.add(event("launcher", 5, "spawn", replica_id="b", incarnation="b", hosts=["spare"], life=2))
        server.refresh(history, time.monotonic() + 3_600)
        page.locator('tr[data-key="b"]', has_text="starting").filter(has_text="spare").wait_for()
        page.locator("#yes").click()
        page.get_by_text("b has come back meanwhile").wait_for()
        assert wrong == []


def test_a_stuck_group_does_not_count_as_training() -> None:
    history = with_a_death()
    history.add(event("a", 90, "overdue", step=60, ranks=[]))
    history.add(event("b", 90, "overdue", step=60, ranks=[1]))
    assert [one["state"] for one in report_of(history)["groups"]] == ["training", "stuck", *["training"] * 2]
    history.add(event("b", 95, "resumed", step=60))
    assert {one["state"] for one in report_of(history)["groups"]} == {"training"}


@pytest.mark.long
@pytest.mark.parametrize(("width", "scheme"), [(360, "light"), (1280, "dark")])
def test_a_saved_report_needs_no_network_and_no_label_is_cut_off(
    browser: Any, tmp_path: Path, width: int, scheme: str
) -> None:
    report = with_baseline(report_of(with_a_death(), "job"), report_of(with_a_death()), "folder" * 40)
    report["points"][-1]["loss"] = 0.00001158
    report["groups"][-1]["last_failure"]["what"] += " with a long reason" * 20
    (tmp_path / "report.html").write_text(document(report))
    page, wrong = visit(
        browser,
        (tmp_path / "report.html").as_uri(),
        viewport={"width": width, "height": 740},
        color_scheme=scheme,
        offline=True,
    )
    assert page.locator("svg .baseline polyline").count() == page.locator("svg .run polyline").count() == 3
    for chart in page.locator("svg").all():
        assert chart.locator(".x-axis text").count() >= 3 and chart.locator(".y-axis text").count() >= 3
        box = chart.evaluate(
            "(svg) => [svg.getBBox().x, svg.getBBox().x + svg.getBBox().width, svg.clientWidth]"
        )
        assert 0 <= box[0] < box[1] <= box[2]
    assert width < 1280 or page.evaluate("groups.scrollWidth <= groups.parentNode.clientWidth")
    check_looks(page)
    assert wrong == []

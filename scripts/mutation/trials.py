"""Runs tests against mutants. The tests are imported and collected once, and each trial is a fork."""

from __future__ import annotations

import contextlib
import gc
import json
import os
import signal
import sys
import threading
import time
import traceback
import warnings
from collections import defaultdict
from collections.abc import Callable, Iterator
from importlib.machinery import SourceFileLoader
from itertools import zip_longest
from pathlib import Path
from types import CodeType, FrameType, FunctionType

import hypothesis
import pytest

from mutation.mutants import Mutant


def with_tests(arguments: list[str], scratch: Path, use: Callable[[list[pytest.Item]], None]) -> None:
    """Hands what pytest collects for `arguments` to `use`. Exits if pytest fails."""

    class Plugin:
        def pytest_runtestloop(self, session: pytest.Session) -> bool:
            if not session.testsfailed:
                try:
                    use(session.items)
                except SystemExit as error:
                    pytest.exit(str(error), 1)
            return True

    phases = [hypothesis.Phase.explicit, hypothesis.Phase.generate]
    hypothesis.settings.register_profile("mutation", derandomize=True, deadline=None, phases=phases)
    hypothesis.settings.load_profile("mutation")
    options = [
        "-qqs",
        "--disable-warnings",
        "--disable-plugin-autoload",
        "-p",
        "no:cacheprovider",
        "-p",
        "no:faulthandler",
    ]
    if pytest.main([*options, f"--basetemp={scratch / 'tmp'}", "-m", "not long", *arguments], [Plugin()]):
        raise SystemExit(f"pytest failed with {arguments}")


class Trials:
    """The tests of one target, with the lines that each of them runs and the time that it takes."""

    def __init__(self, items: list[pytest.Item], paths: list[Path], scratch: Path) -> None:
        self._items = {item.nodeid: item for item in items}
        self._files = set(map(str, paths))
        self._scratch = scratch
        gc.unfreeze()  # tests/conftest.py freezes the heap, and get_objects omits frozen objects.
        self._functions = [
            one
            for one in gc.get_objects()
            if type(one) is FunctionType and one.__code__.co_filename in self._files
        ]
        self._reimport_works = False
        gc.freeze()
        self._must_pass(self._measure)
        self._seconds, self._covering = json.loads((scratch / "measured").read_text())

    def tests_of(self, mutant: Mutant) -> list[str]:
        """Returns the tests that reach a mutant, the fastest first."""
        covering = {test for line in mutant.lines for test in self._covering.get(f"{mutant.path}:{line}", ())}
        return sorted(self._items if mutant.at_import else covering, key=lambda test: self._seconds[test][1])

    def killer(self, mutant: Mutant, tests: list[str]) -> str | None:
        """Returns the first of `tests` that fails or hangs with the mutant, or None if it survives."""
        if not mutant.at_import:
            return self._fork(lambda: self._try_in_place(mutant, tests)) if tests else None
        if not self._reimport_works:
            self._must_pass(lambda: self._try_reimported(None, tests))
            self._reimport_works = True
        return self._fork(lambda: self._try_reimported(mutant, tests))

    def _must_pass(self, work: Callable[[], None]) -> None:
        if failed := self._fork(work):
            raise SystemExit(
                f"{(self._scratch / 'output').read_text()[-4000:]}\n{failed} fails without a mutant"
            )

    def _fork(self, work: Callable[[], None]) -> str | None:
        """Returns the test in which `work` failed, or None."""
        running = self._scratch / "running"
        running.write_text("")
        sys.stdout.flush()
        if (pid := os.fork()) == 0:
            try:
                os.setsid()
                output = os.open(self._scratch / "output", os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
                os.dup2(output, 1)
                os.dup2(output, 2)
                warnings.simplefilter("ignore", SyntaxWarning)
                work()
                running.unlink()
            except BaseException:  # noqa: BLE001 - a fork must never return into its parent's code
                traceback.print_exc(limit=-4)
            finally:
                os._exit(0)
        try:
            os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
        if not running.exists():
            return None
        return running.read_text() or sys.exit((self._scratch / "output").read_text())

    def _begin(self, test: str, cpu_s: float, wall_s: float) -> None:
        """Limits CPU time tightly, because load does not stretch it, and wall time loosely."""
        with open(self._scratch / "running", "r+") as running:
            running.write(test)
            running.truncate()
        signal.setitimer(signal.ITIMER_PROF, 1 + 4 * cpu_s)
        signal.setitimer(signal.ITIMER_REAL, 10 + 5 * wall_s)

    def _measure(self) -> None:
        seconds, covering, hit = {}, defaultdict(list), set()

        def on_line(frame: FrameType, _event: str, _argument: object) -> object:
            hit.add((frame.f_code.co_filename, frame.f_lineno))
            return on_line

        def on_call(frame: FrameType, _event: str, _argument: object) -> object:
            return on_line if frame.f_code.co_filename in self._files else None

        threading.settrace(on_call)
        for test, item in self._items.items():
            self._begin(test, 60, 60)
            sys.settrace(on_call)
            cpu_s, wall_s = time.process_time(), time.monotonic()
            _run(item, None)
            seconds[test] = (time.process_time() - cpu_s, time.monotonic() - wall_s)
            while hit:
                covering["{}:{}".format(*hit.pop())].append(test)
        (self._scratch / "measured").write_text(json.dumps([seconds, covering]))

    def _run_all(self, items: dict[str, pytest.Item], tests: list[str]) -> None:
        for test, following in zip_longest(tests, tests[1:]):
            self._begin(test, *self._seconds[test])
            _run(items[test], items.get(following))

    def _try_in_place(self, mutant: Mutant, tests: list[str]) -> None:
        codes = {_place(code): code for code in _codes(mutant.compile())}
        for function in self._functions:
            code = codes.get(_place(function.__code__))
            if code is not None and code.co_name != "<lambda>":
                # A method that has lost its only `super()` must still accept the closure that it has.
                function.__code__ = code.replace(co_freevars=function.__code__.co_freevars)
        self._run_all(self._items, tests)

    def _try_reimported(self, mutant: Mutant | None, tests: list[str]) -> None:
        """Reimports the project, because constants and defaults have been copied to their users."""
        root, first = str(Path.cwd()), next(iter(self._items.values()))
        for name, module in list(sys.modules.items()):
            file = str(getattr(module, "__dict__", {}).get("__file__"))
            if file.startswith(root) and "site-packages" not in file and name != "__main__":
                del sys.modules[name]
        if mutant is not None:
            code, get_code = mutant.compile(), SourceFileLoader.get_code
            SourceFileLoader.get_code = lambda loader, name: (
                code if loader.path == code.co_filename else get_code(loader, name)
            )

        def use(items: list[pytest.Item]) -> None:
            found = {item.nodeid: item for item in items}
            self._run_all(found, [test for test in tests if test in found])

        self._begin("import", 10, 30)
        with_tests(first.config.args, self._scratch, use)


def _run(item: pytest.Item, following: pytest.Item | None) -> None:
    """Raises what the test raises. pytest's own report of a failure would cost more than the trial."""
    with contextlib.suppress(pytest.skip.Exception):
        item.ihook.pytest_runtest_setup(item=item)
        item.ihook.pytest_runtest_call(item=item)
    # The fixture tmp_path looks for a report when it is torn down.
    item.ihook.pytest_runtest_makereport(item=item, call=pytest.CallInfo.from_call(lambda: None, "call"))
    item.ihook.pytest_runtest_teardown(item=item, nextitem=following)


def _place(code: CodeType) -> tuple[str, str, int]:
    return code.co_filename, code.co_qualname, code.co_firstlineno


def _codes(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _codes(constant)

"""Settings on the logger names of 0.5.0 and 0.6.0 keep their effect. The oracle is an ordinary logger of that name."""

import ast
import logging
import logging.config
import pickle
import threading
from contextlib import contextmanager
from pathlib import Path

import pytest

from lighthouse.common.io_queue import flush_all
from lighthouse.common.queued_logging import vital_thread
from torchft_plus.core.loggers import get_logger

ROOT = Path(__file__).resolve().parents[2]
PRESENT, FORMER = "torchft_plus.core.manager.runtime", "torchft_plus.manager.runtime"


def names_in(path):
    for node in ast.walk(ast.parse(path.read_text())):
        if not isinstance(node, ast.Call):
            continue
        given = [*node.args, *(keyword.value for keyword in node.keywords)]
        names = [one.value for one in given if isinstance(one, ast.Constant)]
        match node.func:
            case ast.Name(id="get_logger"):
                yield from (f"torchft_plus.{name}" for name in names)
            case ast.Attribute(attr="getLogger"):
                yield from names


def test_every_released_name_still_has_a_module_that_logs_under_it():
    """The file lists the loggers through which 0.5.0 or 0.6.0 logs. A module that moves takes its names along."""
    released = set(Path(__file__).with_name("logger_names.txt").read_text().split())
    sources = [path for top in ("lighthouse", "torchft_plus") for path in (ROOT / top).rglob("*.py")]
    assert released - {name for path in sources for name in names_in(path)} == set()


@contextmanager
def new_process():
    """Give ``logging`` the state that it has in a new process."""
    root = logging.RootLogger(logging.WARNING)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(logging, "root", root)
        patch.setattr(logging, "_handlers", {})
        patch.setattr(logging, "_handlerList", [])
        patch.setattr(logging.Logger, "manager", logging.Manager(root))
        patch.setattr("torchft_plus.core.loggers.get_logger", get_logger.__wrapped__)
        yield


def ours():
    return get_logger.__wrapped__("core.manager.runtime", former="manager.runtime")


class Kept(logging.Handler):
    def __init__(self, level=logging.NOTSET):
        super().__init__(level)
        self.records = []

    def emit(self, record):
        self.records.append((record.name, record.levelname, record.getMessage(), record.funcName))
        self.thread = threading.current_thread()


def log_at_each_level(logger):
    for level in (logging.DEBUG, logging.INFO, logging.WARNING, logging.ERROR):
        logger.log(level, "at %d", level)


def change(name, handler=None, level=None, rule=None, **attributes):
    logger = logging.getLogger(name)
    if handler:
        logger.addHandler(handler)
    if level:
        logger.setLevel(level)
    if rule:
        logger.addFilter(rule)
    vars(logger).update(attributes)


def configure(name, handler, **settings):
    handlers = {"own": {"()": lambda: handler}}
    logging.config.dictConfig({"version": 1, "handlers": handlers, "loggers": {name: settings}})


def parent(name):
    return name.rpartition(".")[0]


def redact(record):
    record.msg = "redacted %d"
    return record.levelno != logging.WARNING


def select(name, handler):
    handler.addFilter(logging.Filter(parent(name)))
    change("", handler)


SET_UPS = {
    "nothing": lambda name, own: None,
    "handler": lambda name, own: change(name, own),
    "parent's handler": lambda name, own: change(parent(name), own, "DEBUG"),
    "package's handler": lambda name, own: change("torchft_plus", own, "INFO"),
    "handler's level": lambda name, own: (own.setLevel("ERROR"), change(name, own)),
    "handler's filter": select,
    "lowered": lambda name, own: change(name, level="DEBUG"),
    "raised": lambda name, own: (change("", level="DEBUG"), change(parent(name), level="ERROR")),
    "filter": lambda name, own: change(name, rule=redact),
    "no propagation": lambda name, own: change(parent(name), own, propagate=False),
    "no handler at all": lambda name, own: change(name, propagate=False),
    "disabled": lambda name, own: change(name, disabled=True),
    "all disabled": lambda name, own: (change(name, own, "DEBUG"), logging.disable(logging.WARNING)),
    "dictConfig": lambda name, own: configure(parent(name), own, level="INFO", handlers=["own"]),
    "dictConfig of the leaf": lambda name, own: configure(name, own, handlers=["own"], propagate=False),
    "dictConfig that only keeps it": lambda name, own: configure(parent(name), own),
    "dictConfig of the package": lambda name, own: configure("torchft_plus", own, level="INFO"),
    "dictConfig of another": lambda name, own: configure("another", own, level="INFO"),
}


@pytest.mark.parametrize("is_imported_first", [True, False])
@pytest.mark.parametrize("name", [PRESENT, FORMER])
def test_a_set_up_has_the_effect_that_it_had_in_its_release(name, is_imported_first):
    def play(set_up, build):
        own, of_root, last_resort = Kept(), Kept(), Kept(logging.WARNING)
        with new_process(), pytest.MonkeyPatch.context() as patch:
            patch.setattr(logging, "lastResort", last_resort)
            change("", of_root)
            if is_imported_first:
                log_at_each_level(logger := build())  # This fills the caches of the levels.
            set_up(name, own)
            log_at_each_level(logger if is_imported_first else build())
        # Where the set-up does not show which release it is for, a record has the present name.
        return [[record[1:] for record in one.records] for one in (own, of_root, last_resort)], own.records

    for title, set_up in SET_UPS.items():
        found, named = play(set_up, ours)
        expected, expected_named = play(set_up, lambda: logging.getLogger(name))
        assert found == expected, title
        assert named == expected_named or title == "package's handler", title


def test_with_both_names_configured_each_handler_gets_its_records_once():
    old, new, on_both, of_root = Kept(), Kept(), Kept(), Kept()
    with new_process():
        change("", of_root)
        change(parent(FORMER), old, "DEBUG")
        change("torchft_plus.core", new, "ERROR")
        for name in (FORMER, PRESENT):
            change(name, on_both)
        log_at_each_level(ours())
    assert [record[0] for record in old.records + new.records] == [FORMER] * 4 + [PRESENT]
    assert len(on_both.records) == len(of_root.records) == 4


def test_a_disabled_call_makes_no_record_and_the_users_loggers_stay_as_they_are():
    with new_process(), pytest.MonkeyPatch.context() as patch:
        logger = ours()
        patch.setattr(logging, "_logRecordFactory", None)
        logger.info("below the root's level")
        change(parent(FORMER), level="ERROR")
        logger.warning("below the former name's level")
        for one in map(logging.getLogger, (PRESENT, FORMER)):
            assert (type(one), one.level, one.handlers, one.filters) == (logging.Logger, 0, [], [])


def test_a_handler_on_a_former_name_stays_off_the_vital_threads():
    handler = Kept()
    with new_process():
        change(FORMER, handler)
        with vital_thread():
            ours().warning("queued")
        assert flush_all(30)
    assert handler.thread.name == "log writer"


def test_a_renamed_logger_can_be_pickled():
    logger = get_logger("core.manager.runtime", former="manager.runtime")
    assert pickle.loads(pickle.dumps(logger)).name == PRESENT

"""Makes a Python process read a version's copies in place of the project's files (docs/updates.md).

Each version has this file as ``startup/sitecustomize.py`` on its ``PYTHONPATH``. Any Python that a rank starts imports it,
so it needs only the standard library. No path changes: ``__file__`` names the project, and outputs are written there.
"""

from __future__ import annotations

import _imp
import builtins
import contextlib
import importlib
import io
import os
import sys
from importlib.machinery import (
    BYTECODE_SUFFIXES,
    EXTENSION_SUFFIXES,
    SOURCE_SUFFIXES,
    ExtensionFileLoader,
    FileFinder,
    ModuleSpec,
    SourceFileLoader,
    SourcelessFileLoader,
)
from importlib.util import spec_from_file_location
from types import CodeType, ModuleType
from typing import Any

CONFIGURATION = (".yaml", ".yml", ".toml", ".json", ".json5", ".jsonnet", ".ini", ".cfg", ".conf", ".gin")
SUFFIXES = (".py", *CONFIGURATION)
COPIES = "files"
"""The folder of a version that has each copy under its original's absolute path."""
INDEX = "files.index"
"""The file of a version that lists those paths, separated by null bytes."""
FOR_RANK_ONLY = "torchft-plus"
"""A value of ``PYTHONSAFEPATH`` that the rank's subprocesses do not inherit."""

_STOCK_OPEN: Any = io.open
_STOCK_GET_CODE = SourceFileLoader.get_code
_LOADERS = (
    (ExtensionFileLoader, EXTENSION_SUFFIXES),
    (SourceFileLoader, SOURCE_SUFFIXES),
    (SourcelessFileLoader, BYTECODE_SUFFIXES),
)
_ARGUMENTS_BEFORE_OPENER = 5


def located(path: str) -> str:
    """Return the name by which a version knows a file: only the links in its folder's path are resolved."""
    folder, name = os.path.split(path)
    return os.path.join(os.path.realpath(folder), name)


def _text(path: Any) -> str:
    """Return a path as a string, which is empty for a descriptor."""
    try:
        return os.fsdecode(path)
    except TypeError:
        return ""


class _Version:
    """The copies of one version."""

    def __init__(self, folder: str) -> None:
        self._folder = folder
        with open(os.path.join(folder, INDEX), "rb") as index:
            self._files = set(os.fsdecode(index.read()).split("\0")) - {""}
        self._names = {os.path.basename(file) for file in self._files}
        self.folders: set[str] = set()
        for path in self._files:
            while (path := os.path.dirname(path)) not in self.folders:
                self.folders.add(path)

    def copy_of(self, path: str) -> str | None:
        """Return the copy to read in place of ``path``, if there is one."""
        if os.path.basename(path) not in self._names or (original := located(path)) not in self._files:
            return None
        copy = os.path.join(self._folder, COPIES) + original
        return copy if os.path.exists(copy) else None

    def note_output(self, event: str, arguments: tuple[Any, ...]) -> None:
        """An audit hook. What the run itself changes is an output, so no version may keep a copy of it."""
        if event == "open":
            if arguments[2] & (os.O_WRONLY | os.O_RDWR):
                self._release_file(_text(arguments[0]))
        elif event == "os.remove":
            if arguments[1] == -1:  # Otherwise the path is relative to a descriptor, as within rmtree.
                self._release_file(_text(arguments[0]))
        elif event == "os.rename":
            if arguments[2:] == (-1, -1):
                release = self._release_folder if os.path.isdir(arguments[0]) else self._release_file
                release(_text(arguments[0]))
                release(_text(arguments[1]))
        elif event == "shutil.rmtree":
            self._release_folder(_text(arguments[0]))

    def _release_file(self, path: str) -> None:
        if path.endswith(SUFFIXES):
            for copy in self._in_all_versions(located(path)):
                with contextlib.suppress(OSError):
                    os.remove(copy)

    def _release_folder(self, path: str) -> None:
        if path and not os.path.islink(path):
            for copy in self._in_all_versions(os.path.realpath(path)):
                importlib.import_module("shutil").rmtree(copy, ignore_errors=True)

    def _in_all_versions(self, original: str) -> list[str]:
        versions = os.path.dirname(self._folder)
        try:
            copies = [os.path.join(versions, name, COPIES) + original for name in os.listdir(versions)]
        except OSError:
            return []
        return [copy for copy in copies if os.path.lexists(copy)]


class _Open:
    """Replaces ``open``. Like that, and unlike a function, it does not become a method as the attribute of a class."""

    def __init__(self, version: _Version) -> None:
        self._version = version
        self.__name__ = self.__qualname__ = "open"
        self.__module__ = "io"
        self.__wrapped__ = _STOCK_OPEN
        self._edited_ns: dict[str, int] = {}
        """For each copy of a configuration file, when its original had been edited as of the last read."""

    def __reduce__(self) -> str:
        return "open"

    def __call__(self, file: Any, mode: str = "r", *arguments: Any, **options: Any) -> Any:
        has_opener = len(arguments) > _ARGUMENTS_BEFORE_OPENER or options.get("opener")
        reads = mode in ("r", "rt", "tr", "rb", "br")
        if reads and not has_opener and (copy := self._version.copy_of(_text(file))):
            if copy.endswith(CONFIGURATION):
                with contextlib.suppress(OSError):
                    self._warn_if_edited(_text(file), copy)

            def open_copy(_: object, flags: int) -> int:
                return os.open(copy, flags)

            options["opener"] = open_copy  # The file object keeps the original's name.
        return _STOCK_OPEN(file, mode, *arguments, **options)

    def _warn_if_edited(self, path: str, copy: str) -> None:
        """Warn if the original of a copy has been edited since it was last read.

        A script that reads a file again may be waiting for an edit, or may rely on the version's contents.
        """
        edited_ns = os.stat(path).st_mtime_ns
        if self._edited_ns.get(copy, edited_ns) != edited_ns:
            print(
                f"torchft-plus: {path} has been edited, but this process reads the copy of launch.copy_code. Apply the"
                " edit with `torchft-plus update`. To steer a job through a file, give it a suffix such as .txt.",
                file=sys.stderr,
                flush=True,
            )
        self._edited_ns[copy] = edited_ns


class _ModuleFinder(FileFinder):
    """Prefers the version's modules, which may since have been deleted from the project or become packages."""

    def __init__(self, version: _Version, path: str) -> None:
        super().__init__(path, *_LOADERS)
        self._version = version

    def find_spec(self, fullname: str, target: Any = None) -> ModuleSpec | None:
        present = super().find_spec(fullname, target)
        if present is not None and isinstance(present.loader, ExtensionFileLoader):
            return present
        stem = os.path.join(self.path, fullname.rpartition(".")[2])
        for file in (os.path.join(stem, "__init__.py"), stem + ".py"):
            if self._version.copy_of(file):
                return spec_from_file_location(fullname, file)
        if present is None and os.path.realpath(stem) in self._version.folders:
            present = ModuleSpec(fullname, None)
            present.submodule_search_locations = [stem]
        return present


class _Script:
    """Runs the copy of a script. The interpreter reads a script in C, unless a path hook accepts it as it does a zip file."""

    def __init__(self, path: str) -> None:
        self._path = path

    def find_spec(self, name: str, target: Any = None) -> ModuleSpec | None:
        loader: Any = self
        return ModuleSpec(name, loader, origin=self._path) if name == "__main__" else None

    def get_code(self, name: str) -> CodeType:
        return compile("__loader__.run(globals())", "<version>", "exec", dont_inherit=True)

    def run(self, names: dict[str, Any]) -> None:
        """Undo what the interpreter has done for a zip file, and run the script in the module that has ``names``."""
        path = self._path
        del sys.path_importer_cache[path]
        sys.path.remove(path)
        if not getattr(sys.flags, "safe_path", False):
            sys.path.insert(0, os.path.dirname(os.path.realpath(path)))
        loader = SourceFileLoader("__main__", path)
        names.update(__spec__=None, __package__=None, __loader__=loader)
        exec(compile(loader.get_data(path), path, "exec", dont_inherit=True), names)


def _install(version: _Version) -> None:
    script = located(sys.argv[0]) if version.copy_of(sys.argv[0]) else None

    def find_importer(path: str) -> Any:
        nonlocal script
        if located(path) == script:
            script = None
            return _Script(path)
        if os.path.realpath(path) in version.folders:
            return _ModuleFinder(version, path)
        raise ImportError("the version has no such folder", path=path)

    def get_code(self: SourceFileLoader, fullname: str) -> CodeType | None:
        """Use the bytecode beside the copy, because the project's belongs to the present source."""
        if (copy := version.copy_of(_text(self.path))) is None:
            return _STOCK_GET_CODE(self, fullname)
        twin = object.__new__(type(self))
        vars(twin).update(vars(self), path=copy)
        code: Any = _STOCK_GET_CODE(twin, fullname)
        _imp._fix_co_filename(code, _text(self.path))  # pyright: ignore[reportAttributeAccessIssue]
        return code

    replacement = _Open(version)
    for module in (builtins, io, sys.modules["_io"]):
        vars(module)["open"] = replacement
    if tokenize := sys.modules.get("tokenize"):  # It reads the sources for tracebacks and inspect.
        vars(tokenize)["_builtin_open"] = replacement
    SourceFileLoader.get_code = get_code
    sys.path_hooks.insert(0, find_importer)
    sys.path_importer_cache.clear()
    sys.addaudithook(version.note_output)


def _start() -> None:
    """Install the version, and then run the next ``sitecustomize`` on the path."""
    startup = os.path.dirname(__file__)
    try:
        _install(_Version(os.path.dirname(startup)))
    except OSError as error:  # Python would only print an exception, and run the project's present files.
        print(f"torchft-plus: the copy of the program cannot be read: {error}", file=sys.stderr, flush=True)
        os._exit(1)
    if os.environ.get("PYTHONSAFEPATH") == FOR_RANK_ONLY:
        del os.environ["PYTHONSAFEPATH"]
    sys.path[:] = [entry for entry in sys.path if entry != startup]
    this = sys.modules.pop(__name__)
    try:
        importlib.import_module(__name__)
    except ModuleNotFoundError as error:
        if error.name != __name__:
            raise
    finally:
        sys.modules.setdefault(__name__, this)


def _start_script() -> None:
    """Run ``python -I sitecustomize.py SCRIPT ...``, because such an option keeps Python from importing this file."""
    del sys.argv[0]
    _install(_Version(os.path.dirname(os.path.dirname(__file__))))
    path = sys.argv[0]
    if not getattr(sys.flags, "safe_path", False):
        sys.path[0] = os.path.dirname(os.path.realpath(path))
    loader = SourceFileLoader("__main__", path)
    main = ModuleType("__main__")
    vars(main).update(__file__=path, __loader__=loader)
    sys.modules["__main__"] = main
    exec(compile(loader.get_data(path), path, "exec", dont_inherit=True), vars(main))


if __name__ == "sitecustomize":
    _start()
elif __name__ == "__main__":
    _start_script()

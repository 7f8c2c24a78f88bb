"""Records the public surface of a release, and finds what today's code no longer offers.

    python tests/compat/public_surface.py CHECKOUT > tests/compat/snapshots/RELEASE.json
    python tests/compat/public_surface.py CHECKOUT --frameworks > tests/compat/snapshots/frameworks/RELEASE.json

The second command needs the training frameworks, and records the modules that import only with them.
It sees names and signatures, not behaviour. docs/api.md says what counts as public.
"""

import argparse
import contextlib
import dataclasses
import enum
import functools
import importlib
import importlib.util
import inspect
import io
import json
import re
import sys
import typing
import warnings
from pathlib import Path
from unittest import mock

PACKAGES = ("torchft_plus", "lighthouse")
DOTTED = r"(?:torchft_plus|lighthouse)(?:\.\w+)*"
PUBLIC_MODULES = """checkpointing checkpointing.http_transport checkpointing.pg_transport checkpointing.transport
coordination data ddp futures local_sgd manager optim otel parameter_server process_group state weights work""".split()  # noqa: SIM905
NEED_FRAMEWORKS = ("torchft_plus.integrations", "torchft_plus.rl.torchrl", "torchft_plus.rl.trl")
INTERNAL = ("torchft_plus.core.", "torchft_plus.scripting.", "torchft_plus.tools.")
"""These may be renamed, so a public class that is defined there is recorded without its module, as ":Name"."""
UNIMPORTED = (
    "torchft_plus.integrations.accelerate:TrainingLoader",
    "torchft_plus.integrations.lightning:FaultTolerantModelParallelStrategy",
)
"""The manual describes these classes without importing them."""
LOADER_MEMBERS = ("steps", "total_batch_size", "total_dataset_length")
"""What a script uses of a TrainingLoader's own members. The others connect it to its Accelerator."""
RESULTS = (":StepPlan", ":StepOutcome", ":InnerWork", ":TrainingLoader")
"""Only we construct these."""
TABLES = {
    "fault_tolerance": "config:FaultTolerance",
    "launch": "config:Launch",
    "lighthouse": "config:LighthouseTable",
    "security": "config:SecurityTable",
    "chaos": "config.chaos:Chaos",
}


def is_absent(module, error):
    """Return whether a ModuleNotFoundError is about ``module`` or its package, and not about something that they import."""
    return f"{module}.".startswith(f"{error.name}.")


def find(path):
    """Import "module", "module:name" or ":name". Return None if it does not exist, and raise if it fails to import."""
    if path.startswith(":"):
        return find(internal_paths()[path]) if path in internal_paths() else None
    module, _, name = path.partition(":")
    try:
        found = importlib.import_module(module)
    except ModuleNotFoundError as error:
        if not is_absent(module, error):
            raise
        return None
    return getattr(found, name, None) if name else found


def read(*patterns):
    """Return the text of the matching files in the checkout that is imported, without generated code."""
    root = Path(find("torchft_plus").__file__).parents[1]
    paths = sorted(path for pattern in patterns for path in root.glob(pattern))
    hidden = {"pb", "shipped", "build"}
    return "\n".join(path.read_text() for path in paths if not hidden & set(path.relative_to(root).parts))


def manual():
    return read("README.md", "docs/**/*.md", "docs/**/*.py")


def source():
    return read(*(f"{package}/**/*.py" for package in PACKAGES))


# --- Python ------------------------------------------------------------------------------------------------------------


def is_ours(thing):
    return str(getattr(thing, "__module__", "")).split(".")[0] in PACKAGES


def call_form(function):
    """Return a signature as words: "a b= * c=" has a required a, an optional b and a keyword-only c."""
    if inspect.isclass(function) and function.__module__.startswith(NEED_FRAMEWORKS):
        # The signature of the class may be the framework's, or that of a __new__ which takes anything.
        return call_form(function.__init__).partition(" ")[2] if is_ours(function.__init__) else ""
    if isinstance(function, enum.EnumType):
        function = type(function).__call__.__get__(
            function
        )  # The signature of the class itself hides the names.
    try:
        parameters = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):
        return ""
    words = []
    for one in parameters:
        if one.kind in (one.KEYWORD_ONLY, one.VAR_POSITIONAL) and "*" not in words:
            words.append("*")
        if one.kind is one.VAR_KEYWORD:
            words += keywords_behind(function)
        elif one.kind is not one.VAR_POSITIONAL:
            words.append(one.name + "=" * (one.default is not one.empty))
    return " ".join(words)


def keywords_behind(function):
    """Return the words for a ``**keywords`` argument. The Manager's takes the fields of ``Options`` and nothing else."""
    if function is find("torchft_plus:Manager"):
        return [f"{name}=" for name in option_names()]
    return ["**"]


def option_names():
    return [field.name for field in dataclasses.fields(find("torchft_plus.core.config.options:Options"))]


def form_breaks(old, new):
    """Yield why a call that fits the form ``old`` may not fit ``new``."""
    (old_names, old_required, old_order), (names, required, order) = map(parse_form, (old, new))
    takes_any = "**" in new.split()
    renamed = set()
    for place, name in enumerate(old_order):
        if place >= len(order) or (order[place] != name and (name in names or not takes_any)):
            yield f"{name} is no longer argument {place + 1}"
        else:
            renamed |= {order[place]} if name in old_required else set()
    if not takes_any:
        yield from (f"{name} is not accepted" for name in old_names - names - set(old_order))
        yield from ["further keywords are not accepted"] if "**" in old.split() else []
    yield from (f"{name} is now required" for name in required - old_required - renamed)


def parse_form(form):
    """Return all names, the required ones, and the positional ones in order."""
    words = [word for word in form.split() if "*" not in word]
    positional = [word.rstrip("=") for word in form.partition("*")[0].split()]
    return {word.rstrip("=") for word in words}, {word for word in words if "=" not in word}, positional


def members(cls):
    """Return the call form of each public member that our code gives ``cls``; "" for an attribute."""
    names = set()
    for base in filter(is_ours, cls.__mro__):
        names |= {*vars(base), *inspect.get_annotations(base)}
        with contextlib.suppress(KeyError, OSError, TypeError):
            names |= set(
                re.findall(r"\bself\.(\w+)(?::[^=\n]+)? = ", inspect.getsource(vars(base)["__init__"]))
            )
    found = {name: getattr(cls, name, None) for name in names if not name.startswith("_")}
    return {name: call_form(one) if inspect.isfunction(one) else "" for name, one in sorted(found.items())}


def documented_paths():
    for module, names in re.findall(rf"from ({DOTTED}) import \(?([\w, ]+)", manual()):
        yield from (f"{module}:{name.split()[0]}" for name in names.split(",") if name.strip())
    for module, name in re.findall(rf"^::: ({DOTTED})\.(\w+)$", manual(), re.M):
        yield f"{module}:{name}"


def handed_paths():
    """Yield the classes that a Manager takes, returns or raises, by the module that defines them."""
    for _, method in inspect.getmembers(find("torchft_plus:Manager"), inspect.isfunction):
        method = inspect.unwrap(method)
        if method.__name__ == "__init__" or not method.__name__.startswith("_"):
            words = re.findall(r"\w+", str(method.__annotations__)) + re.findall(
                r"\w+Error", method.__doc__ or ""
            )
            classes = [one for word in words if inspect.isclass(one := method.__globals__.get(word))]
            yield from (f"{one.__module__}:{one.__name__}" for one in classes if is_ours(one))


def as_recorded(path):
    return ":" + path.partition(":")[2] if path.startswith(INTERNAL) else path


@functools.cache
def internal_paths():
    """Return today's path of each public name that is recorded without its module."""
    return {
        as_recorded(path): path
        for path in (*documented_paths(), *handed_paths())
        if path.startswith(INTERNAL)
    }


def framework_paths():
    """Return the public paths that import only with the training frameworks."""
    paths = {*UNIMPORTED, *(path for path in documented_paths() if path.startswith(NEED_FRAMEWORKS))}
    for module in NEED_FRAMEWORKS:
        paths |= {f"{module}:{name}" for name in getattr(find(module), "__all__", ())}
    if missing := sorted(path for path in paths if find(path) is None):
        raise LookupError(f"these public names do not exist: {missing}")
    return sorted(paths)


def public_paths():
    """Return the public paths that import without the training frameworks."""
    paths = [f"torchft_plus:{name}" for name in find("torchft_plus").__all__]
    for path in (f"torchft_plus.{name}" for name in PUBLIC_MODULES):
        module = find(path)
        defined = [
            name for name, one in vars(module).items() if getattr(one, "__module__", "") == module.__name__
        ]
        paths += [path, *(f"{path}:{name}" for name in getattr(module, "__all__", defined))]
    paths += [path for path in documented_paths() if not path.startswith(NEED_FRAMEWORKS)]
    paths = dict.fromkeys(map(as_recorded, [*paths, *handed_paths()]))
    return [path for path in paths if ":_" not in path and find(path) is not None]


def python_names(paths):
    """Return call forms by "module:name" and "module:Class.member". A class has its members under its first path."""
    found, seen = {}, set()
    for path in paths:
        thing = find(path)
        is_result = path.endswith(RESULTS)
        found[path] = call_form(thing) if is_ours(thing) and callable(thing) and not is_result else ""
        if inspect.isclass(thing) and is_ours(thing) and thing not in seen:
            inherited = {pair for base in thing.__mro__ if base in seen for pair in members(base).items()}
            found |= {
                f"{path}.{name}": form
                for name, form in members(thing).items()
                if (name, form) not in inherited
            }
            seen.add(thing)
    return found


def python_breaks(old):
    known = {}
    for path, form in old.items():
        module, _, rest = path.partition(":")
        name, _, member = rest.partition(".")
        owner = find(f"{module}:{name}" if name else module)
        if member and owner is not None and owner not in known:
            known[owner] = members(owner)
        if owner is None or (member and member not in known[owner] and not hasattr(owner, member)):
            yield f"{path} is gone"
        elif form and (new := known[owner].get(member) if member else call_form(owner)):
            yield from (f"{path}: {reason}" for reason in form_breaks(form, new))


def undocumented(snapshots):
    """Return the public Python names that none of ``snapshots`` has, and that the API reference does not mention."""
    released = {path.rpartition(":")[2] for old in snapshots for path in old["python"]}
    reference = read("docs/api.md")
    mentioned = set(re.findall(r"\w+", " ".join(re.findall(r"`[^`]+`|^::: .*", reference, re.M))))
    with warnings.catch_warnings(action="ignore"):
        names = {path.rpartition(":")[2] for path in python_names(public_paths())}
    return sorted(name for name in names - released if name.rpartition(".")[2] not in mentioned)


# --- commands ----------------------------------------------------------------------------------------------------------


def describe_command(command):
    """Return the flags of "torchft-plus NAME..." or "python -m MODULE", or None if there is no such command."""
    if command.startswith("python"):
        module, words = command.split()[2], []
        try:
            spec = importlib.util.find_spec(module)
            if spec is not None and spec.submodule_search_locations is not None:
                spec = importlib.util.find_spec(module := f"{module}.__main__")
        except ModuleNotFoundError as error:
            if not is_absent(module, error):
                raise
            return None
        if spec is None or "argparse" not in Path(spec.origin).read_text():
            return spec and {"flags": [], "required": [], "arguments": [0, 0]}
    else:
        module, words = "torchft_plus.cli", command.split()[1:]
    with (
        mock.patch.object(argparse.ArgumentParser, "print_help", autospec=True) as print_help,
        contextlib.redirect_stdout(io.StringIO()),
        contextlib.redirect_stderr(io.StringIO()),
        contextlib.suppress(SystemExit),
    ):
        find(f"{module}:main")([*words, "--help"])
    if not print_help.called:
        return None
    parser = print_help.call_args.args[0]
    if words and words[-1] not in parser.prog.split():  # Another command has answered.
        return None
    flags = [(flag, action) for action in parser._actions for flag in action.option_strings]
    if hasattr(parser, "read"):  # Our own parser takes underscores too.
        flags += [("--" + flag[2:].replace("-", "_"), action) for flag, action in flags if flag[1] == "-"]
    counts = [action.nargs for action in parser._actions if not action.option_strings]
    return {
        "flags": sorted(
            {f"{flag} {one}".strip() for flag, action in flags for one in ("", *(action.choices or ()))}
        ),
        "required": sorted(
            action.dest for action in parser._actions if action.option_strings and action.required
        ),
        "arguments": [sum(count in (None, "+") for count in counts), len(counts)],
    }


def commands():
    names = sorted(set(re.findall(r"torchft-plus ([a-z][a-z-]*)", manual())))
    candidates = [f"torchft-plus {name}" for name in names]
    candidates += [
        f"torchft-plus lighthouse {name}" for name in ("status", "mark-dead", "dashboard", "drain", "stop")
    ]
    candidates += [f"python -m {module}" for module in sorted(set(re.findall(rf"-m ({DOTTED})", manual())))]
    return {name: found for name in candidates if (found := describe_command(name))}


def command_breaks(old):
    for name, before in old.items():
        if (now := describe_command(name)) is None:
            yield f"{name} is gone"
            continue
        yield from (f"{name} {flag} is gone" for flag in before["flags"] if flag not in now["flags"])
        yield from (f"{name} now requires {one}" for one in now["required"] if one not in before["required"])
        if now["arguments"][0] > before["arguments"][0] or now["arguments"][1] < before["arguments"][1]:
            yield f"{name} took {before['arguments']} arguments, and takes {now['arguments']}"


# --- plain lists of names ----------------------------------------------------------------------------------------------


def choices(kind):
    if typing.get_origin(kind) is typing.Literal:
        return list(typing.get_args(kind))
    return [one for part in typing.get_args(kind) for one in choices(part)]


def keys_of(table):
    for field in dataclasses.fields(table):
        yield from keys_of(field.type) if dataclasses.is_dataclass(field.type) else [(field.name, field.type)]


def run_file_keys():
    tables = {name: dict(keys_of(find(f"torchft_plus.core.{cls}"))) for name, cls in TABLES.items()}
    for name, section in find("torchft_plus.titan.schema:SECTIONS").items():
        tables[name] = {**section, **tables.get(name, {})}
    for name, table in tables.items():
        for key, kind in table.items():
            yield f"{name}.{key}"
            yield from (f"{name}.{key} = {choice}" for choice in choices(kind))


def variables():
    yield from re.findall(r'"((?:TORCHFT|REPLICA)_\w*[A-Z])"', source())
    yield from (f"TORCHFT_PLUS_{name.upper()}" for name in option_names())


def routes():
    """Yield HTTP routes, and the fields of the Lighthouse's gRPC routes by number: their names are not on the wire."""
    yield from (f"{verb.upper()} {path}" for verb, path in re.findall(r'web\.(get|post)\("(.*?)"', source()))
    yield from re.findall(r"``((?:GET|POST) /v1/[^`?]+)", source())

    def fields(message, prefix):
        for field in message.fields:
            yield f"{prefix}.{field.number} type {field.type}"
            if field.message_type is not None:
                yield from fields(field.message_type, f"{prefix}.{field.number}")

    for name in ("lighthouse", "torchft"):
        for service in find(f"lighthouse.pb.{name}_pb2:DESCRIPTOR").services_by_name.values():
            for method in service.methods:
                yield from fields(method.input_type, f"{method.full_name} request")
                yield from fields(method.output_type, f"{method.full_name} reply")


def results():
    """Yield exit statuses and the keys of summary.json."""
    summary = find("lighthouse.history.summary")
    yield from (f"run status {code.name} = {code.value}" for code in summary.ExitCode)
    yield from (f"summary.json {field.name}" for field in dataclasses.fields(summary.Summary))
    trainer = find("lighthouse.common.exit_status")
    yield from (f"trainer status {name} = {one}" for name, one in vars(trainer).items() if type(one) is int)


def events():
    """Yield the documented kinds of events and their fields."""
    for kind, fields in re.findall(r"`(\w+)`[ \\*]*\{([\w, ]+)\}", manual()):
        yield from (kind, *(f"{kind}.{field}" for field in re.findall(r"\w+", fields)))


LISTS = {
    "keys": run_file_keys,
    "variables": variables,
    "routes": routes,
    "results": results,
    "events": events,
}


def snapshot():
    """Return the surface of the checkout that is imported."""
    with warnings.catch_warnings(action="ignore"):
        lists = {part: sorted(set(names())) for part, names in LISTS.items()}
        internal = re.findall(
            r"\w+", manual().partition("These variables are internal")[2].partition("\n\n")[0]
        )
        lists["variables"] = [name for name in lists["variables"] if name not in internal]
        return {"python": python_names(public_paths()), "commands": commands(), **lists}


def framework_snapshot():
    """Return the part of the surface that ``snapshot`` leaves out. ``python_breaks`` checks it."""
    # Some frameworks print when they are imported.
    with contextlib.redirect_stdout(sys.stderr), warnings.catch_warnings(action="ignore"):
        names = python_names(framework_paths())
    return {
        path: form
        for path, form in names.items()
        if ":TrainingLoader." not in path or path.rpartition(".")[2] in LOADER_MEMBERS
    }


def breaks(old):
    """Return one line for each part of the snapshot ``old`` that the imported checkout lacks."""
    with warnings.catch_warnings(action="ignore"):
        found = [*python_breaks(old["python"]), *command_breaks(old["commands"])]
        for part, names in LISTS.items():
            found += [f"{part}: {name} is gone" for name in sorted(set(old[part]) - set(names()))]
    return found


if __name__ == "__main__":
    if (
        len(sys.argv) < 2
        or sys.argv[2:] not in ([], ["--frameworks"])
        or not Path(sys.argv[1], "torchft_plus").is_dir()
    ):
        sys.exit(__doc__)
    sys.path.insert(0, str(Path(sys.argv[1]).resolve()))
    # An editable installation would supply the modules that the checkout lacks.
    sys.meta_path[:] = [finder for finder in sys.meta_path if "editable" not in repr(finder).lower()]
    print(json.dumps(framework_snapshot() if sys.argv[2:] else snapshot(), indent=0))

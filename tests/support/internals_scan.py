"""Finds the patches, the introspection and the private names of other packages in a checkout's source.

    python tests/support/internals_scan.py [CHECKOUT] [--list]

It needs only the standard library and imports nothing from the checkout, so it also measures an old release. It reads syntax,
not types. It misses a replacement that it cannot see to be code, such as an argument that is assigned to another argument.
"""

import argparse
import ast
import re
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

OURS = ("torchft_plus", "lighthouse")
_SKIPPED = re.compile(r"/pb/|/internals/table/")
"""Generated code, code that never meets a user's process, and the table itself."""

METHODS = {
    "frames": "_getframe _current_frames currentframe f_back f_code f_globals f_locals tb_frame walk_stack walk_tb "
    "extract_stack inspect.stack inspect.trace",
    "bytecode": "co_names co_consts co_code get_instructions dis.Bytecode",
    "source": "getsource getsourcelines",
    "heap": "get_objects get_referrers get_referents getrefcount __subclasses__",
    "closures": "__closure__ __globals__ cell_contents getclosurevars",
    "autograd": "next_functions autograd_inputs",
    "tensors": "__torch_function__ __torch_dispatch__",
    "walk": "getmembers object_graph.walk instance_dict",
}
"""The names that reveal each kind of introspection. A loop over an object's attributes is a walk too."""
_METHOD_OF = {name: method for method, names in METHODS.items() for name in names.split()}
_HOOKS = re.compile(
    r"sys\.(meta_path|path_hooks)\.(?:insert|append)|(?:sys|threading)\.(addaudithook|settrace|setprofile)"
    r"|torch\.library\.(Library)|unittest\.mock\.(patch).*"
)
_MAKE_CODE = {"partial", "partialmethod", "property", "staticmethod", "classmethod", "MethodType", "wraps"}
_DOCUMENTED = {"_replace", "_asdict", "_fields", "_make", "_exit", "_getframe", "_current_frames", "_thread"}
"""Python documents these in spite of the underscore."""

_EVERYWHERE = (
    *("core.manager.manager", "scripting.loaders.step_loader", "scripting.loaders.loader"),
    *("manager.manager", "data.step_loader", "data.loader"),  # As in release 0.5.0.
)
_ALSO_OURS = {
    "_buffers",
    "_modules",
    "_parameters",
    "_version",
    "_timeout",
    "_iterator",
    "_optimizers",
    "_error",
    "_results",
    "_total_loss_scalar",
    "_initial_global_step",
}
"""Our classes set attributes of these names too. A use that is not through ``self`` means another package's."""

NOT_FOREIGN = {
    "autopatch/lightning_trainer.py": "patch() _shows_job",
    "carried_changes.py": "_in_autosave",
    "changes.py": "_is_recorded",
    "cli.py": "_ARGCOMPLETE",  # A documented variable of argcomplete.
    "commands/rendering.py": "walk",
    "common/framework_steps.py": "keeps_whole _name",
    "communicators/gloo.py": "watcher",
    "communicators/nccl/api.py": "restype",
    "device/runtime.py": "restype",
    "communicators/operation.py": "_tensors",
    "data/step.py": "loss",
    "step_loader.py": "leave",
    "goodput/command.py": "walk _s",
    "gpu_check/collectives.py": "call",
    "hf/deepspeed.py": "after_vote",
    "hf/trainer_data.py": "is_building _own_split",
    "hf/trainer_loss.py": "_set()",
    "hf/virtual_loaders.py": "prepare() _is_prepared_for_virtual_rank",
    "injected/faults.py": "trailer",
    "injected/verify_observer.py": "is_cut_off",
    "integrations/accelerate.py": "_accumulate_across_epochs",
    "integrations/common/job.py": "capture _terms",
    "integrations/lightning.py": "_is_over _savers",
    "integrations/transformers.py": "_marks _staged_in _set_attributes()",
    "launch/events/event_follower.py": "share",
    "launch/policy/snapshot.py": "restore_fields()",
    "lighthouse/torchft/core.py": "_answer()",
    "manager/control/control_thread.py": "on_first",
    "manager/control/communicator_builder.py": "spec",
    "manager/control/group_link.py": "on_frame",
    "manager/control/mesh.py": "on_frame on_lost",
    "manager/control/tls_handshake.py": "sslobject_class",
    "manager/job/checkpoints.py": "committed",
    "manager/job/saves/last_copy.py": "members writer",
    "manager/start/readiness.py": "identity",
    "manager/job/observers.py": "_AtEachStep _Closer _Follower _Replica _SeedProposal _VerifyObserver",
    "manager/manager.py": "identity _between_inner_steps",
    "manager/training/warm_up.py": "without_trace()",
    "pl/checkpoints.py": "background",
    "pl/progress.py": "__setattr__()",
    "pl/strategy.py": "_set_decisions() _begin_early",
    "process/patching.py": "replaced()",
    "process_group/__init__.py": "_ErrorSwallowingWork",
    "ranks.py": "without_communicator",
    "recording/loops.py": "accumulation_begins",
    "autopatch/trainer_recording.py": "_dir",
    "saved_files.py": "exists",
    "loss_collectives.py": "_thread",
    "state/donor/session.py": "start",
    "state/joiner/siblings.py": "_answer _stall_s",
    "state/model/registry.py": "tensors",
    "state/model/sources.py": "tree _parameters",
    "stream_rank.py": "saver",
    "titan/conversion.py": "_flex _flex_attn _varlen _varlen_attn",
    "titan/export.py": "_copy()",
    "titan/stock/port.py": "__setattr__()",
    "titan/v03/function.py": "call()",
    "titan/v04/config.py": "_convert()",
    "titan/v04/contract.py": "_HostLRScheduler _create_checkpoint_id _group_counts _is_valid_checkpoint "
    "_maybe_wait_pending _reset_accumulators _should_save",
    "titan/v04/function.py": "_for_group()",
    "titan/v04/version_0_4.py": "set_value()",
    "titan/v04/version_0_5.py": "_switch_profilers()",
    "torchft_api/local_sgd.py": "windows",
    "torchft_api/manager.py": "_timeout",
    "verify/readers.py": "_step",
    "witness.py": "_dir",
    "work.py": "_DummyWork",
}
"""For the end of a file's path: what looks like a finding, but concerns our own objects or merely sets a value.

Some lines apply only to 0.4.0, so that its counts stay comparable.
"""


class Finding(NamedTuple):
    kind: str
    """One of "patch", "guess" and "private"."""
    file: str
    name: str
    """An attribute, or a key of ``METHODS``. If a patch computes its attribute's name, this is "function()"."""


def is_private(name):
    return bool(re.fullmatch(r"_[A-Za-z]\w*", name)) and name not in _DOCUMENTED


def _is_self(node):
    return isinstance(node, ast.Name) and node.id in ("self", "cls")


def _last(node):
    return getattr(node, "attr", None) or getattr(node, "id", "")


def _attributes_of(node):
    """Return ``x`` if ``node`` is ``vars(x)``, ``dir(x)`` or a way to read ``x.__dict__``."""
    match node:
        case (
            ast.Call(func=ast.Name(id="vars" | "dir"), args=[owner])
            | ast.Attribute(value=owner, attr="__dict__")
            | ast.Call(args=[owner, ast.Constant(value="__dict__"), *_])
        ):
            return owner
    return None


class _Module:
    def __init__(self, file, text):
        self.file = file
        self.nodes = defaultdict(list)
        for node in ast.walk(ast.parse(text)):
            self.nodes[type(node)].append(node)
        self.imports = {}
        for node in self.nodes[ast.Import]:
            for alias in node.names:
                top = alias.name.partition(".")[0]
                self.imports[alias.asname or top] = alias.name if alias.asname else top
        for node in self.nodes[ast.ImportFrom]:
            self.imports |= {one.asname or one.name: f"{node.module}.{one.name}" for one in node.names}
        self.functions = self.nodes[ast.FunctionDef] + self.nodes[ast.AsyncFunctionDef]
        members = {id(node) for kind in self.nodes[ast.ClassDef] for node in kind.body}
        self.methods = {
            node.name
            for node in self.functions
            if id(node) in members and not any("property" in _last(one) for one in node.decorator_list)
        }
        self.code = {
            node.name for node in self.functions + self.nodes[ast.ClassDef] if id(node) not in members
        }
        attributes = self.nodes[ast.Attribute]
        self.on_super = [node for node in attributes if _last(getattr(node.value, "func", None)) == "super"]
        self.members = {
            node.attr for node in attributes if _is_self(node.value) and type(node.ctx) is ast.Store
        }
        self.members |= {node.name for node in self.functions if id(node) in members}
        self.members |= {_last(node.target) for node in self.nodes[ast.AnnAssign] if id(node) in members}
        self.defined = self.members | self.code
        self.defined |= {node.id for node in self.nodes[ast.Name] if type(node.ctx) is ast.Store}
        self.read = {_last(node) for node in attributes + self.nodes[ast.Name] if type(node.ctx) is ast.Load}

    def path(self, node):
        """Return the full name of what another package's import gives to ``node``, or ""."""
        match node:
            case ast.Name(id=name) if not self.imports.get(name, OURS[0]).startswith(OURS):
                return self.imports[name]
            case ast.Attribute() if owner := self.path(node.value):
                return f"{owner}.{node.attr}"
            case ast.Call(func=ast.Name(id="cast" | "type")):
                return self.path(node.args[-1])
        return ""

    def function_around(self, node):
        around = [one for one in self.functions if one.lineno <= node.lineno <= one.end_lineno]
        return f"{around[0].name if around else 'import'}()"

    def is_code(self, value, name):
        """Whether ``value`` is a function or a class, or wraps one, or wraps the attribute that it replaces."""
        match value:
            case ast.Lambda():
                return True
            case ast.Name():
                return value.id in self.code or (value.id in self.imports and value.id.islower())
            case ast.Attribute():
                return _is_self(value.value) and value.attr in self.methods
            case ast.IfExp():
                return self.is_code(value.body, name) or self.is_code(value.orelse, name)
            case ast.Call():
                arguments = [*value.args, *(keyword.value for keyword in value.keywords)]
                return (
                    _last(value.func) in _MAKE_CODE
                    or any(self.is_code(one, name) for one in arguments)
                    or (
                        _last(value.func) in self.code | self.methods
                        and any(getattr(one, "attr", 0) == name for one in arguments)
                    )
                )
        return False

    def assignments(self):
        """Yield the target and the value of each assignment."""
        for node in self.nodes[ast.Assign] + self.nodes[ast.AnnAssign]:
            for target in getattr(node, "targets", None) or [node.target]:
                if isinstance(target, ast.Tuple):
                    yield from zip(
                        target.elts, getattr(node.value, "elts", [None] * len(target.elts)), strict=False
                    )
                else:
                    yield target, node.value

    def is_patch(self, owner, name, value):
        return not _is_self(owner) and (name == "__class__" or self.path(owner) or self.is_code(value, name))

    def patches(self):
        for target, value in self.assignments():
            match target:
                case ast.Attribute() if self.is_patch(target.value, target.attr, value):
                    yield target.attr
                case ast.Subscript() if self.path(target.value) == "sys.modules":
                    yield "modules"
                case ast.Subscript(slice=ast.Constant(value=name)) if owner := _attributes_of(target.value):
                    if self.is_patch(owner, name, value):
                        yield name
        for call in self.nodes[ast.Call]:
            function = _last(call.func)
            if hook := _HOOKS.fullmatch(self.path(call.func)):
                yield hook[hook.lastindex]
            elif function in ("around", "attribute") and len(call.args) > 1:
                name = call.args[1]
                yield name.value if isinstance(name, ast.Constant) else self.function_around(call)
            elif function in ("replaced", "_replace_methods"):
                yield from (keyword.arg or self.function_around(call) for keyword in call.keywords)
            elif function in ("setattr", "Override") and len(call.args) == 3:
                owner, name, value = call.args
                if not isinstance(name, ast.Constant):
                    yield self.function_around(call)
                elif self.is_patch(owner, name.value, value):
                    yield name.value
            elif function == "update" and (owner := _attributes_of(getattr(call.func, "value", None))):
                yield from (one.arg for one in call.keywords if self.is_patch(owner, one.arg, one.value))

    def guesses(self):
        names = {node.attr for node in self.nodes[ast.Attribute]} | self.methods
        names |= {self.path(call.func) for call in self.nodes[ast.Call]}
        names |= {path.rpartition(".")[2] for path in self.imports.values()}
        names |= {".".join(path.split(".")[-2:]) for path in self.imports.values()}
        names |= {f"{_last(node.value)}.walk" for node in self.nodes[ast.Attribute] if node.attr == "walk"}
        names |= {node.value for node in self.nodes[ast.Constant]}
        yield from (_METHOD_OF[name] for name in names & _METHOD_OF.keys())
        listed = [node.iter for node in self.nodes[ast.For] + self.nodes[ast.comprehension]]
        listed += [node.value for node in self.nodes[ast.Attribute] if node.attr in ("items", "values")]
        listed += [node.value for node in self.nodes[ast.Return] + self.nodes[ast.Starred]]
        aliases = {_last(target) for target, value in self.assignments() if _attributes_of(value)} - {""}
        if any(_attributes_of(node) or getattr(node, "id", "") in aliases for node in listed):
            yield "walk"

    def overrides(self, classes):
        """Yield the methods that a class calls through ``super()``, and that none of our bases of it has."""
        for kind in self.nodes[ast.ClassDef]:
            for node in self.on_super:
                if kind.lineno < node.lineno <= kind.end_lineno and node.attr not in _inherited(
                    kind, classes
                ):
                    yield node.attr

    def unread(self, near):
        """Return the members that we define and never read. Only another package can be reading them."""
        return self.members.difference(self.read, *(other.read for other in near))

    def private_names(self, near, overrides):
        """Yield the names that neither this module nor one ``near`` it defines, and those that they override."""
        ours = self.defined.union(*(other.members for other in near))
        for node in self.nodes[ast.Attribute]:
            if not is_private(node.attr):
                continue
            if _is_self(node.value):
                is_foreign = node.attr not in ours
            else:
                is_foreign = node.attr not in ours or node.attr in overrides or self.path(node)
            if is_foreign:
                yield node.attr
        yield from self.unread(near)
        imported = [
            *self.imports.values(),
            *(one.name for node in self.nodes[ast.Import] for one in node.names),
        ]
        yield from (part for path in imported if not path.startswith(OURS) for part in path.split("."))
        fragments = {id(part) for node in self.nodes[ast.JoinedStr] for part in node.values}
        for call in self.nodes[ast.Call]:
            if _last(call.func) in ("endswith", "removesuffix"):
                fragments.update(map(id, ast.walk(call.args[0])))
        words = {keyword.arg or "" for keyword in self.nodes[ast.keyword]}
        for node in self.nodes[ast.Constant]:
            if (
                isinstance(node.value, str)
                and id(node) not in fragments
                and re.fullmatch(r"[\w.:]+", node.value)
            ):
                words.update(re.split("[.:]", node.value))
        yield from (word for word in words - (ours - overrides) if not word.startswith("_torchft"))


def _inherited(kind, classes):
    names = [_last(base.value if isinstance(base, ast.Subscript) else base) for base in kind.bases]
    bases = [base for name in names if name != kind.name for base in classes[name]]
    own = {getattr(node, "name", "") for base in bases for node in base.body}
    return own.union(*(_inherited(base, classes) for base in bases))


def sources(checkout):
    """Return the text of each scanned file, by its path within ``torchft_plus``, or else within the checkout."""
    paths = [path.relative_to(checkout) for top in OURS for path in (checkout / top).rglob("*.py")]
    return {
        str(path).removeprefix("torchft_plus/"): (checkout / path).read_text()
        for path in paths
        if not _SKIPPED.search(str(path)) and "build" not in path.parts
    }


def _neighbors(modules):
    """Return for each module those that it imports, those that import it, and those whose objects go everywhere."""
    named = {module.file.removesuffix(".py").replace("/", "."): module for module in modules}
    near = {module: {named[name] for name in _EVERYWHERE if name in named} for module in modules}
    for module in modules:
        for path in module.imports.values():
            name = path.removeprefix("torchft_plus.")
            if other := named.get(name) or named.get(name.rpartition(".")[0]):
                near[module].add(other)
                near[other].add(module)
    return near


def candidates(texts):
    modules = [_Module(file, text) for file, text in texts.items()]
    classes = defaultdict(list)
    for module in modules:
        for kind in module.nodes[ast.ClassDef]:
            classes[kind.name].append(kind)
    overrides = {name for module in modules for name in module.overrides(classes)} | _ALSO_OURS
    near = _neighbors(modules)
    overrides.update(*(module.unread(near[module]) for module in modules if module.on_super))
    return {
        Finding(kind, module.file, name)
        for module in modules
        for kind, names in (
            ("patch", module.patches()),
            ("guess", module.guesses()),
            ("private", filter(is_private, module.private_names(near[module], overrides))),
        )
        for name in names
    }


def excuse(finding):
    """Return the key of ``NOT_FOREIGN`` that covers a candidate, or None."""
    ends = (end for end, names in NOT_FOREIGN.items() if finding.name in names.split())
    return next((end for end in ends if f"/{finding.file}".endswith(f"/{end}")), None)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("checkout", nargs="?", type=Path, default=Path(__file__).parents[2])
    parser.add_argument("--list", action="store_true", help="print the findings of each file")
    options = parser.parse_args()
    findings = sorted(one for one in candidates(sources(options.checkout)) if not excuse(one))
    for kind in ("patch", "guess", "private"):
        files = defaultdict(list)
        for finding in findings:
            if finding.kind == kind:
                files[finding.file].append(finding.name)
        names = [name for found in files.values() for name in found]
        print(f"{kind}: {len(names)} pairs of file and name, {len(set(names))} names, {len(files)} files")
        for file in files if options.list else ():
            print(f"  {file}: {' '.join(files[file])}")


if __name__ == "__main__":
    main()

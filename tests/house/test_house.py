"""The repository's structure: imports go one way, and references in code and docs resolve."""

from __future__ import annotations

import ast
import graphlib
import re
import tomllib
from pathlib import Path

import pytest
from product_syntax import ONE_WORKER, nodes_of

from lighthouse import __version__

pytestmark = ONE_WORKER
ROOT = Path(__file__).resolve().parents[2]
PAGES = sorted(
    [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("tests/**/*.md"), *ROOT.glob(".github/*.md")]
)
PRODUCT = [path for top in ("lighthouse", "torchft_plus") for path in (ROOT / top).rglob("*.py")]

FLOORS = [
    "lighthouse",
    "compat pb core.device core.process",
    "core.internals migrations",
    "core.communicators core.state",
    "core.config",
    "core.reduce core.sentinel core.weights",
    "core.manager",
    "core.semi_sync core.data core.launch core.recording",
    "titan",
    "scripting.checkpoints",
    "scripting.watch",
    "scripting.autosave",
    "scripting.loaders",
    "scripting.windows",
    "scripting.torchft_api scripting.preload",
    "integrations",
    "rl",
    "tools.autopatch preload",
    "tools.runs tools.render gpu_check tools.startup",
    "tools.goodput",
    "tools.verify",
    "tools.commands",
    "cli",
    "checkpointing coordination data ddp futures local_sgd manager optim otel parameter_server",
    "process_group state weights work",
    "__init__ __main__",
]
"""A package may import only packages on lower floors."""
PARTS = ("core", "scripting", "tools")


def _nodes(source: str) -> list[ast.AST]:
    return list(ast.walk(ast.parse(source)))


@pytest.fixture(scope="module")
def product() -> dict[Path, list[ast.AST]]:
    """The nodes that the checks here look at."""
    kinds = (ast.Import, ast.ImportFrom, ast.Attribute, ast.Call)
    return {path: [node for node in nodes_of(path) if isinstance(node, kinds)] for path in PRODUCT}


@pytest.fixture(scope="module")
def imports(product: dict[Path, list[ast.AST]]) -> dict[str, set[str]]:
    """The imports of each product module, including those in functions and for type checking."""
    modules = {".".join(path.relative_to(ROOT).with_suffix("").parts): path for path in PRODUCT}
    found: dict[str, set[str]] = {name: set() for name in modules}
    for name, path in modules.items():
        for node in product[path]:
            if isinstance(node, ast.Import | ast.ImportFrom):
                base = getattr(node, "module", None)
                for alias in node.names:
                    stem = f"{base}.{alias.name}" if base else alias.name
                    found[name].update(
                        [
                            one
                            for one in (stem, f"{stem}.__init__", base, f"{base}.__init__")
                            if one in modules
                        ][:1]
                    )
    return found


def _room(module: str) -> str:
    names = module.removeprefix("torchft_plus.").split(".")
    return ".".join(names[: 2 if names[0] in PARTS else 1])


def test_packages_import_only_from_lower_floors(imports: dict[str, set[str]]) -> None:
    floor = {room: number for number, rooms in enumerate(FLOORS) for room in rooms.split()}
    arrows = [
        (one, other) for one, others in imports.items() for other in others if _room(one) != _room(other)
    ]
    assert [(one, other) for one, other in arrows if floor[_room(one)] <= floor[_room(other)]] == []


def test_the_support_for_scripts_does_not_import_torchtitans_plugin(imports: dict[str, set[str]]) -> None:
    assert [
        (one, other)
        for one, others in imports.items()
        for other in others
        if _room(one).startswith(("scripting.", "integrations", "rl", "tools.autopatch"))
        and _room(other) == "titan"
    ] == []


def test_only_its_own_package_uses_private_members_of_the_manager() -> None:
    """The others call ``job_of``."""
    leak = re.compile(r"manager\._[a-z]|manager: Any\b")
    outside = [path for path in PRODUCT if "manager" not in path.relative_to(ROOT).parent.parts]
    assert [str(path.relative_to(ROOT)) for path in outside if leak.search(path.read_text())] == []


def test_there_is_no_import_cycle(imports: dict[str, set[str]]) -> None:
    graphlib.TopologicalSorter(imports).prepare()


_REMOVERS = {"unlink", "rmdir", "rmtree", "removedirs", "renames", "rm", "rm_file", "mv"}
_REMOVERS_OF_MODULES = {"os.remove", "os.replace", "os.rename", "os.truncate", "shutil.move"}
_REPLACE_HOSTS = {"self._fleet.replace", "self._backend.replace", "dataclasses.replace"}


def _removals(nodes):
    """Yield the lines that remove or replace a file. Unlike those of text, a path's ``replace`` has one argument."""
    for node in nodes:
        match node:
            case ast.Attribute(attr=name) if name in _REMOVERS:
                yield node.lineno
            case ast.Attribute(value=ast.Name(id=module), attr=name) if (
                f"{module}.{name}" in _REMOVERS_OF_MODULES
            ):
                yield node.lineno
            case ast.ImportFrom(module="os" | "shutil"):
                yield node.lineno
            case ast.Call(func=ast.Attribute(attr="replace" | "rename"), args=[_], keywords=[]):
                if ast.unparse(node.func) not in _REPLACE_HOSTS:
                    yield node.lineno


def test_only_one_module_removes_or_replaces_files(product):
    planted = "a.unlink()\nundo(shutil.rmtree)\nos.replace(a, b)\na.replace(b)\nfrom os import remove\na.replace(b, c)"
    assert sorted(_removals(_nodes(planted))) == [1, 2, 3, 4, 5]
    assert {str(path.relative_to(ROOT)) for path in PRODUCT if any(_removals(product[path]))} == {
        "lighthouse/common/ownership.py",
        # Any Python imports this one, also without our packages. It removes only a version's own copies.
        "torchft_plus/core/launch/updates/version_site.py",
    }


def _lenient_queries(nodes):
    """Yield the lines that use a method of ``Path`` that hides storage errors. Those of storage classes take a path."""
    for node in nodes:
        match node:
            case ast.Call(func=ast.Attribute(attr="exists" | "is_dir" | "is_file" | "is_symlink"), args=[]):
                yield node.lineno
            case ast.Attribute(
                value=ast.Name(id="Path"), attr="exists" | "is_dir" | "is_file" | "is_symlink"
            ):
                yield node.lineno
            case ast.Attribute(value=owner, attr="glob" | "rglob") if ast.unparse(owner) != "strict_paths":
                yield node.lineno


def test_no_decision_takes_a_storage_error_for_a_missing_file(product):
    planted = "a.exists()\nfilter(Path.is_dir, a)\na.rglob(b)\nstorage.is_file(a)\nstrict_paths.glob(a, b)"
    assert sorted(_lenient_queries(_nodes(planted))) == [1, 2, 3]
    counts = {
        str(path.relative_to(ROOT)).removeprefix("torchft_plus/"): len(lines)
        for path in PRODUCT
        if (lines := set(_lenient_queries(product[path])))
    }
    assert counts == {
        # These look at /proc, /sys or /dev.
        "core/device/environment.py": 1,
        "core/device/interfaces.py": 6,
        "core/launch/backends/slurm_commands.py": 1,
        "core/launch/host/oom_kills.py": 2,
        "core/process/gloo_workers.py": 1,
        "tools/verify/isolation.py": 3,  # One of its lines cleans up.
        # These look at installed programs.
        "compat/spawned.py": 1,
        "core/process/loaded_program.py": 1,
        "lighthouse/manual.py": 2,
        "titan/v04/contract.py": 1,
        "tools/commands/rendering.py": 1,
        "tools/runs/check.py": 1,
        # These clean up as far as they can, or try again.
        "core/launch/backends/slurm_nodes.py": 1,
        "core/launch/host/agent.py": 1,
        "tools/verify/session.py": 1,
        # These ask an os.DirEntry, which raises.
        "core/launch/updates/project_files.py": 1,
        "lighthouse/common/strict_paths.py": 1,
        "core/manager/job/folders/staging.py": 1,
    }


def _lenient_lookups(nodes):
    """Yield the lines that use a query of ``os.path``, ``os.walk`` or fsspec that hides storage errors."""
    for node in nodes:
        match node:
            case ast.Attribute(
                value=owner,
                attr="exists" | "lexists" | "isfile" | "isdir" | "islink" | "walk",
                ctx=ast.Load(),
            ) if re.search(r"^os\b|files$|filesystem$", ast.unparse(owner)):
                yield node.lineno


def test_checkpoint_code_asks_only_through_the_storage_layer(product):
    planted = "os.path.isfile(a)\nos.walk(a)\nself._files.exists(a)\nstrict_paths.exists(a)\nast.walk(a)"
    assert sorted(_lenient_lookups(_nodes(planted))) == [1, 2, 3]
    of_checkpoints = re.compile(
        r"torchft_plus/(core/manager/job|integrations|scripting|titan/training)/|checkpoint|ownership"
    )
    names = {str(path.relative_to(ROOT)) for path in PRODUCT if any(_lenient_lookups(product[path]))}
    assert set(filter(of_checkpoints.search, names)) == {
        "torchft_plus/migrations/checkpoint_folders.py",  # It looks for a stray folder, only to name it.
    }


def test_every_cited_promise_rule_and_schedule_is_defined_in_the_protocol() -> None:
    protocol = (ROOT / "docs/protocol.md").read_text()
    rules = set(re.findall(r"^- \*\*([PMLRE]\d+)", protocol, re.MULTILINE))
    listed = (ROOT / "tests/simulation/scenarios/README.md").read_text()
    schedules = dict(re.findall(r"^- \*\*(F\d+)\*\*(.*(?:\n  .*)*)", listed, re.MULTILINE))
    defined = rules | schedules.keys()
    others = [
        path
        for pattern in ("tests/**/*.py", "tests/**/*.txt", "scripts/**/*.py", "protos/**/*.proto")
        for path in ROOT.glob(pattern)
    ]
    for path in [*PAGES, *PRODUCT, *others]:
        text = re.sub(r'"F(16|32|64)"', "", path.read_text())  # These are dtypes of safetensors.
        assert set(re.findall(r"\b[PMLREF]\d{1,2}\b", text)) <= defined or path.parent.name == "pb", path
        assert all((ROOT / page).exists() for page in re.findall(r"(?<=[ (])docs/[\w/-]+\.md", text)), path
    ends_with_its_rules = re.compile(r"\([MLRE]\d+(,\s+[MLRE]\d+)*\)$")
    assert [name for name, text in schedules.items() if not ends_with_its_rules.search(text)] == []


def test_every_environment_variable_is_documented() -> None:
    pages = "".join(map(Path.read_text, PAGES))
    assert {
        name
        for path in PRODUCT
        for name in re.findall(r"TORCHFT_PLUS_\w+", path.read_text())
        if name not in pages
    } == set()


def test_only_the_changelog_and_the_stored_formats_tell_of_earlier_releases() -> None:
    """The version of another package does not follow the word "release"."""
    earlier = rf"(?!{re.escape(__version__)})\d+\.\d+\.\d+"
    history = re.compile(rf"deprecat|releases? (up to )?{earlier}|\d\.0 (or|and) earlier", re.IGNORECASE)
    texts = {
        str(page.relative_to(ROOT)): re.sub(r"(?s)### Stored formats.*?\n## ", "", page.read_text())
        for page in [ROOT / "README.md", *ROOT.glob("docs/**/*.md")]
    }
    assert [name for name, text in texts.items() if history.search(text)] == ["docs/changelog.md"]


def test_no_page_is_empty() -> None:
    def has_text(page: Path) -> bool:
        return any(line.strip() and not line.startswith("#") for line in page.read_text().splitlines())

    assert [page for page in PAGES if not has_text(page)] == []


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_every_link_resolves(page: Path) -> None:
    text = page.read_text()
    for name, anchor in re.findall(r"\]\(([\w./-]*)#?([\w-]*)\)", text):
        target = page.parent / name if name else page
        assert target.exists(), name
        if anchor:
            titles = re.findall(r"^#+ (.*)", target.read_text().lower(), re.MULTILINE)
            assert anchor in [re.sub(r"[^\w -]", "", title).replace(" ", "-") for title in titles], name


def test_the_lighthouse_distribution_lists_every_package() -> None:
    listed = tomllib.loads((ROOT / "lighthouse/pyproject.toml").read_text())["tool"]["setuptools"]["packages"]
    folders = (path.parent.relative_to(ROOT) for path in (ROOT / "lighthouse").rglob("__init__.py"))
    packages = {".".join(folder.parts) for folder in folders if "build" not in folder.parts}
    assert set(listed) == {*packages, "lighthouse.docs"}


def test_each_folder_of_a_packages_tests_has_its_package() -> None:
    tests = ROOT / "tests"
    folders = {path.parent.relative_to(tests) for path in (tests / "torchft_plus").rglob("*.py")}
    assert [folder for folder in folders if not (ROOT / folder / "__init__.py").exists()] == []


def test_only_a_backends_own_files_compare_its_name() -> None:
    comparison = re.compile(r"cluster\.backend\)? (==|!=|in|not in) |match \S*cluster\.backend")
    found = [path for path in (ROOT / "torchft_plus").rglob("*.py") if comparison.search(path.read_text())]
    assert [
        path.name for path in found if path.name != "run_job.py"
    ] == []  # Its argument hosts is Monarch's.


def test_only_one_module_tells_torchtitan_0_4_from_its_successors() -> None:
    """The others call a method of ``TITAN``. Outside the adapter, a comparison may tell it from those for 0.2 and 0.3."""
    compared = r"(==|!=|<=?|>=?| in) "
    anywhere = re.compile(
        rf"{compared}(\(0, |.0\.)[5-9]\b|(>|<=|==|!=) \(0, 4\)|TITAN\.version {compared}|isinstance\(TITAN"
    )
    in_adapter = re.compile(r"versions\.(check_)?installed|__version__|importlib\.metadata")
    found = [
        path.name
        for path in (ROOT / "torchft_plus/titan").rglob("*.py")
        if anywhere.search(path.read_text())
        or (path.parent.name == "v04" and in_adapter.search(path.read_text()))
    ]
    assert found == ["installed.py"]

"""Fetches NVIDIA's headers and libraries, and torch's CUDA wheel unless it is installed, and compiles the fakes. All is cached."""

from __future__ import annotations

import fcntl
import functools
import hashlib
import importlib.metadata
import inspect
import os
import platform
import re
import shutil
import subprocess
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable
from pathlib import Path

from support.offline import run_set_up

HERE = Path(__file__).resolve().parent
CHECKOUT = HERE.parents[1]
CACHE = Path(os.environ.get("FAKE_CUDA_CACHE") or CHECKOUT / ".venv-fake-cuda")

TORCH = importlib.metadata.distribution("torch")
NVIDIA = (
    "nvidia-cuda-runtime==13.0.*",
    "nvidia-cuda-crt==13.0.*",
    "nvidia-cuda-cccl==13.0.*",
    "nvidia-nccl-cu13==2.32.3",
)
AMD = tuple(f"rocm-bindings-{part}==10.0.0.0.1.2" for part in ("core", "hip", "systems"))
NCCL_LACKS = {
    "new": (),
    "rccl": ("ncclCommRevoke", "ncclCommGrow", "ncclCommGetUniqueId"),  # As RCCL 2.27 of ROCm 7.2.
    "rccl-2.30": ("ncclCommGrow", "ncclCommGetUniqueId"),
    "rccl-2.30.7": ("ncclCommGrow", "ncclCommGetUniqueId"),
    "old": ("ncclCommRevoke", "ncclCommGrow", "ncclCommGetUniqueId", "ncclCommShrink"),
}
RCCL_VERSIONS = {"rccl": 22707, "rccl-2.30": 23004, "rccl-2.30.7": 23007}
BLOCKING_RCCLS = ("rccl", "rccl-2.30")
_NVIDIAS = re.compile(r"__cuda|nccl|cu(da|[A-Z]|blas|dnn|fft|sparse|solver|rand|pti)|nv(rtc|ml|shmem)")
_CUDART = "libcudart.so.13"


class Unavailable(RuntimeError):
    """The rig is unavailable on this machine. Not raised for a fake that fails to compile."""


def real_libraries() -> Path:
    """NVIDIA's own: ``nccl`` and ``cu13``, each with ``include`` and ``lib``."""
    return _cached("nvidia", NVIDIA, lambda folder: _install(folder, NVIDIA)) / "nvidia"


def amd_bindings() -> Path:
    """The folder of AMD's package ``rocm.bindings``, which is generated from the headers of ROCm 10.0."""
    return _cached("amd", AMD, lambda folder: _install(folder, AMD))


@functools.cache
def fake_libraries() -> Path:
    """The fake runtime, and in a folder for each of ``NCCL_LACKS`` a fake NCCL. They need no CUDA build of torch."""
    names = ("fake.h", "costs.h", "links.h", "order.h", "wire.h", "runtime.cpp", "nccl.cpp")
    sources = [HERE / "src" / name for name in names]
    return _cached(
        "fakes",
        [*NVIDIA, str(NCCL_LACKS), inspect.getsource(_compile_fakes), *map(Path.read_text, sources)],
        _compile_fakes,
    )


def environment(folder: Path, rocm: bool = False, rccl: str = "rccl") -> dict[str, str]:
    """The environment of a process whose ``import torch`` gives the CUDA build, with eight devices that compute.

    Args:
        folder: where the ranks of a communicator meet.
        rocm: the devices act as AMD's, and torch claims to be a ROCm build.
        rccl: the key of ``RCCL_VERSIONS`` that ``rocm`` uses.

    Raises:
        Unavailable: with the reason.
    """
    fakes, site = fake_libraries(), _torch().parent
    stubs = _cached("stubs", [site.name, fakes.name, inspect.getsource(_compile_stubs)], _compile_stubs)
    sources = [(HERE / "src" / name).read_text() for name in ("fake.h", "kernels.cpp")]
    kernels = _cached("kernels", [site.name, *sources], _compile_kernels)
    # torch preloads NVIDIA's own libraries from sys.path, where a CUDA build has put them. It stops at one that fails.
    (stop := site / "nvidia" / "cublas" / "lib" / "libcublasLt.so.13").parent.mkdir(
        parents=True, exist_ok=True
    )
    stop.touch()
    inherited = {name: value for name, value in os.environ.items() if not name.endswith("_VISIBLE_DEVICES")}
    inherited.pop("PYTHONDONTWRITEBYTECODE", None)  # The wheel is compiled as it is used.
    settings = f"rocm={int(rocm)},rccl_version={RCCL_VERSIONS[rccl]}"
    return inherited | {
        "LD_LIBRARY_PATH": f"{stubs}:{fakes / 'new'}:{fakes / rccl}:{kernels}:{os.environ.get('LD_LIBRARY_PATH', stubs)}",
        "PYTHONPATH": f"{site}:{HERE / 'autoload'}:{CHECKOUT}:{HERE.parent}",
        "FAKE_NCCL_FOLDER": str(folder),
        "FAKE_CUDA": ",".join(filter(None, [os.environ.get("FAKE_CUDA"), settings])),
        "OMP_NUM_THREADS": "1",
    }


def _torch() -> Path:
    """Return a CUDA build of the installed torch version, in a folder without NVIDIA's libraries beside it."""
    installed = Path(str(TORCH.locate_file("torch"))).resolve()
    if (installed / "lib" / "libtorch_cuda.so").exists() and "'13." in (installed / "version.py").read_text():
        return (
            _cached("torch", [TORCH.version, str(installed)], functools.partial(_mirror, installed)) / "torch"
        )
    wheel = f"torch==={TORCH.version.partition('+')[0]}"  # With "==" pip would take a "+cpu" build too.
    return _cached("torch", [wheel], lambda folder: _install(folder, [wheel])) / "torch"


def _mirror(installed: Path, folder: Path) -> None:
    """Link torch into ``folder``. ``lib`` is a real directory, so that its RPATH (../../nvidia) finds nothing."""
    for part in ("", "lib"):
        (folder / "torch" / part).mkdir()
        for entry in (installed / part).iterdir():
            if entry != installed / "lib":
                (folder / "torch" / part / entry.name).symlink_to(entry)


def _cached(name: str, inputs: Iterable[str], make: Callable[[Path], None]) -> Path:
    """A folder that is made once for these inputs, by whichever process comes first."""
    if (sys.platform, platform.machine()) != ("linux", "x86_64") or not shutil.which("g++"):
        raise Unavailable("the fake CUDA needs Linux on x86_64 and g++ 12 or newer: its tests are skipped")
    folder = (
        CACHE / f"{name}-{hashlib.sha256(' '.join([sys.version[:4], *inputs]).encode()).hexdigest()[:12]}"
    )
    CACHE.mkdir(exist_ok=True)
    with (CACHE / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (folder / "made").exists():
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir()
            make(folder)
            (folder / "made").touch()
    return folder


def _run(*command: object) -> str:
    return subprocess.check_output(list(map(str, command)), text=True, timeout=1200)


def _install(folder: Path, packages: Iterable[str]) -> None:
    install = [sys.executable, "-m", "pip", "install", "-qq", "--no-deps", "--no-compile", "-t", folder]
    try:
        run_set_up([*install, *packages], timeout=1200)
    except subprocess.SubprocessError as error:
        raise Unavailable(
            f"pip cannot fetch {', '.join(packages)}: the tests on the fake CUDA are skipped"
        ) from error


def _compile(name: str, folder: Path, *flags: object) -> Path:
    includes = [f"-isystem{real_libraries() / part / 'include'}" for part in ("cu13", "nccl")]
    _run(
        "g++",
        "-std=c++20",
        "-fPIC",
        "-c",
        *includes,
        *flags,
        HERE / "src" / f"{name}.cpp",
        "-o",
        folder / f"{name}.o",
    )
    return folder / f"{name}.o"


def _link(library: Path, *inputs: object, script: str = "{ global: *; };") -> None:
    library.parent.mkdir(exist_ok=True)
    (exports := library.with_suffix(".map")).write_text(script)
    options = f"-Wl,-soname,{library.name},--version-script,{exports},--no-as-needed"
    _run("g++", "-shared", "-fPIC", "-pthread", options, *inputs, "-o", library)


def _compile_fakes(folder: Path) -> None:
    _link(folder / _CUDART, _compile("runtime", folder, "-O2"))
    nccl = _compile("nccl", folder, "-O2")
    for name, lacks in NCCL_LACKS.items():
        hidden = "".join(f"{function}; " for function in ("nothing", *lacks))
        script = f"{{ global: *; local: {hidden}}};"
        # torch itself always gets the complete library, whose every function it imports.
        soname = "librccl.so.1" if name in RCCL_VERSIONS else "libnccl.so.2"
        _link(folder / name / soname, "-Wl,-Bsymbolic", nccl, folder / _CUDART, script=script)
        _link(folder / name / "both.so", "-Wl,-Bsymbolic", nccl, folder / "runtime.o", script=script)


def _compile_stubs(folder: Path) -> None:
    """Every other library of NVIDIA that torch names: functions that return 0. Those of NCCL fail."""
    runtime = fake_libraries() / "runtime.o"
    own = set(_run("nm", "-j", "--defined-only", runtime, runtime.with_name("nccl.o")).split())
    wanted: dict[str, set[str]] = defaultdict(set)
    for library in (_torch() / "lib").glob("*.so"):
        for name in re.findall(r"\[(lib(?:cu|nv)\S+)\]", _run("readelf", "-d", library)):
            wanted[name] |= set()
        for symbol in filter(_NVIDIAS.match, _run("nm", "-Dju", library).split()):
            function, _, version = symbol.partition("@")
            wanted[{"": _CUDART, "NVSHMEM": "libnvshmem_host.so.3"}.get(version, version)].add(function)
    # torch looks these up by name.
    text = _run("strings", _torch() / "lib" / "libc10_cuda.so")
    wanted["libnvidia-ml.so.1"] = set(re.findall(r"^nvml[A-Z]\w+$", text, re.MULTILINE))
    for name in sorted(wanted, key=lambda name: name != _CUDART):
        source = folder / f"{name}.cpp"
        source.write_text(
            "".join(
                f'extern "C" long {one}() {{ return {5 * ("nccl" in one)}; }}\n' for one in wanted[name] - own
            )
        )
        version = "NVSHMEM" if "nvshmem" in name else name.replace("-", "_")
        rest = runtime if name == _CUDART else folder / _CUDART
        _link(folder / name, source, rest, script=f"{version} {{ global: *; }};")
    # A ROCm build's GPU library, through which the product finds HIP and RCCL.
    _link(folder / "libtorch_hip.so", folder / _CUDART, runtime.with_name("rccl") / "librccl.so.1")


def _compile_kernels(folder: Path) -> None:
    torch = _torch()
    kernels = _compile("kernels", folder, "-O1", f"-isystem{torch / 'include'}")
    libraries = [torch / "lib" / f"lib{name}.so" for name in ("c10", "c10_cuda", "torch_cpu")]
    _link(folder / "libfake_kernels.so", kernels, *libraries, fake_libraries() / _CUDART)

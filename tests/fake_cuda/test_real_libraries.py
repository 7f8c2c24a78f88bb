"""Our bindings against NVIDIA's and AMD's declarations, and bindings and fake against the real libnccl without a GPU."""

from __future__ import annotations

import ctypes
import importlib
import os
import pickle
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from support import forks

from fake_cuda.build import RCCL_VERSIONS, Unavailable, amd_bindings, fake_libraries, real_libraries
from fake_cuda.control import eventually
from torchft_plus.core.communicators.nccl import api
from torchft_plus.core.device import runtime

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

_SHAPES = """
#include <nccl.h>
#include <cstddef>
#include <type_traits>
template <class T> constexpr int shape = std::is_pointer_v<T> ? -1 : sizeof(T);
template <int... wanted, class R, class... A> constexpr bool takes(R (*)(A...)) { return ((shape<A> == wanted) && ...); }
"""


@pytest.fixture
def real() -> Path:
    try:
        return real_libraries()
    except Unavailable as error:
        pytest.skip(str(error))


def _shape(kind: Any) -> int:
    return -1 if kind is ctypes.c_void_p or hasattr(kind, "contents") else ctypes.sizeof(kind)


def test_every_signature_and_constant_matches_the_headers(real: Path) -> None:
    functions = {f"nccl{name}": kinds for name, kinds in (api.REQUIRED | api.OPTIONAL).items()}
    functions |= {f"cuda{name}": kinds for name, kinds in runtime.SIGNATURES.items()}
    numbers = {
        "ncclInProgress": api.IN_PROGRESS,
        "NCCL_SHRINK_ABORT": api.SHRINK_ABORT,
        "NCCL_CONFIG_UNDEF_INT": api.UNDEFINED,
        "NCCL_API_MAGIC": api.Config.non_blocking(1).magic,
        "offsetof(ncclConfig_t, netName)": ctypes.sizeof(api.Config),
        "cudaStreamNonBlocking": runtime.STREAM_NON_BLOCKING,
        "cudaEventBlockingSync": runtime.EVENT_BLOCKING_SYNC,
        "cudaEventDisableTiming": runtime.EVENT_DISABLE_TIMING,
        "cudaStreamCaptureModeRelaxed": runtime.CAPTURE_RELAXED,
        "cudaErrorNotReady": runtime.NOT_READY,
    }
    numbers |= {
        f"offsetof(ncclConfig_t, {name})": getattr(api.Config, name).offset for name, _ in api.Config._fields_
    }
    numbers |= {f"nccl{name[:4].title()}": code for name, code in api.REDUCTIONS.items()}
    numbers |= {
        f"nccl{str(dtype)[6:].title()}": code
        for dtype, code in api.DTYPES.items()
        if "bool" not in str(dtype)
    }
    claims = [
        f"takes<{', '.join(str(_shape(kind)) for kind in kinds)}>({name})"
        for name, kinds in functions.items()
    ]
    claims += [f"{name} == {value}" for name, value in numbers.items()]
    command = [
        "g++",
        "-std=c++20",
        "-fsyntax-only",
        f"-I{real}/cu13/include",
        f"-I{real}/nccl/include",
        "-xc++",
        "-",
    ]
    subprocess.run(
        command, input=_SHAPES + "".join(f"static_assert({one});\n" for one in claims), text=True, check=True
    )


@pytest.fixture
def amd(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    try:
        monkeypatch.syspath_prepend(amd_bindings())
    except Unavailable as error:
        pytest.skip(str(error))
    return [importlib.import_module(f"rocm.bindings.{name}") for name in ("rccl", "hip")]


def test_every_signature_matches_amds_declaration(amd: list[Any]) -> None:
    rccl, _ = amd
    shapes = dict.fromkeys(("ncclComm_t", "hipStream_t", "hipEvent_t"), -1)
    shapes |= dict.fromkeys(("int", "ncclDataType_t", "ncclRedOp_t", "ncclResult_t", "hipError_t"), 4)
    shapes |= {"size_t": 8, "ncclUniqueId": rccl.NCCL_UNIQUE_ID_BYTES}
    declared = "".join(
        Path(rccl.__file__).with_name(name).read_text() for name in ("cyrccl.pxd", "cyhip.pxd")
    )
    for prefix, functions in (("nccl", api.REQUIRED | api.OPTIONAL), ("hip", runtime.SIGNATURES)):
        for name, kinds in functions.items():
            (arguments,) = re.findall(rf"^cdef .* {prefix}{name}\((.*?)\)", declared, re.MULTILINE)
            theirs = [-1 if "*" in one else shapes[one.split()[-2]] for one in arguments.split(",") if one]
            assert list(map(_shape, kinds)) == theirs, prefix + name


def test_every_constant_and_field_matches_amds_declaration(amd: list[Any]) -> None:
    rccl, hip = amd
    config = api.Config(*range(1, len(api.Config._fields_) + 1))
    their_config = rccl.ncclConfig_t.fromObj(ctypes.addressof(config))
    for name, _ in config._fields_:
        assert getattr(their_config, name) == getattr(config, name), name
    for dtype, code in api.DTYPES.items():
        assert rccl.ncclDataType_t[f"nccl{str(dtype)[6:].title().replace('Bool', 'Uint8')}"] == code, dtype
    for name, code in api.REDUCTIONS.items():
        assert rccl.ncclRedOp_t[f"nccl{name[:4].title()}"] == code, name
    ours, theirs = zip(
        (RCCL_VERSIONS["rccl-2.30"], rccl.NCCL_VERSION_CODE),
        (api.SUCCESS, rccl.ncclResult_t.ncclSuccess),
        (api.IN_PROGRESS, rccl.ncclResult_t.ncclInProgress),
        (runtime.STREAM_NON_BLOCKING, hip.hipStreamNonBlocking),
        (runtime.EVENT_BLOCKING_SYNC, hip.hipEventBlockingSync),
        (runtime.EVENT_DISABLE_TIMING, hip.hipEventDisableTiming),
        (runtime.CAPTURE_RELAXED, hip.hipStreamCaptureMode.hipStreamCaptureModeRelaxed),
        (runtime.NOT_READY, hip.hipError_t.hipErrorNotReady),
        strict=True,
    )
    assert ours == theirs


def _answers(path: Path) -> list[object]:
    os.environ["NCCL_SOCKET_IFNAME"] = "lo"
    nccl, handle = api.Nccl(ctypes.CDLL(str(path))), ctypes.byref(ctypes.c_void_p())
    calls = [
        ("GroupEnd",),
        ("GroupStart",),
        ("GroupEnd",),
        ("CommAbort", None),
        ("CommRevoke", None, 0),
        ("CommGetAsyncError", None, ctypes.byref(ctypes.c_int())),
        ("CommGetUniqueId", None, ctypes.byref(api.UniqueId())),
        ("CommGrow", None, 2, None, 1, handle, None),
        ("CommGrow", None, 2, ctypes.byref(api.UniqueId()), -1, handle, None),
    ]
    found = [nccl.version, nccl.features, *(nccl._functions[name](*arguments) for name, *arguments in calls)]
    with pytest.raises(api.NcclError, match=r"ncclGroupEnd: \w"):
        nccl.call("GroupEnd")
    threads = len(os.listdir("/proc/self/task"))
    unique_ids = [nccl.unique_id() for _ in range(3)]
    assert len(os.listdir("/proc/self/task")) == threads + 3 * (path.name != "both.so")
    for one in unique_ids:
        api.release_id(one)
    eventually(lambda: len(os.listdir("/proc/self/task")) == threads)
    return found


def test_the_fake_answers_as_the_real_library_and_an_abandoned_id_leaves_no_thread(real: Path) -> None:
    paths = [real / "nccl/lib/libnccl.so.2", fake_libraries() / "new/both.so"]
    of_real, of_fake = (
        pickle.loads(
            forks.run(["python", __file__, path], stdout=subprocess.PIPE, check=True, timeout=120).stdout
        )
        for path in paths
    )
    assert of_real == of_fake


def test_the_real_runtime_has_every_function_and_its_errors_are_readable(real: Path) -> None:
    with pytest.raises(runtime.DeviceError, match=r"cudaSetDevice: \w.*\(error \d+\)"):
        runtime.Runtime(ctypes.CDLL(str(real / "cu13/lib/libcudart.so.13")), "cuda").enter_thread(99)


if __name__ == "__main__":  # Each library needs a process of its own.
    with os.fdopen(os.dup(1), "wb") as answer:
        os.dup2(2, 1)  # NCCL prints its warnings to the standard output.
        pickle.dump(_answers(Path(sys.argv[1])), answer)

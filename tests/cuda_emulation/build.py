"""Install the CUDA emulation into the virtual environment whose Python runs this script. It must have CuPy and NVRTC.

NVIDIA's CUDA runtime needs undocumented calls of the driver, and is linked statically. Up to 14.2, it is in one module
of CuPy, which is therefore compiled again from its unchanged source. Later versions call it through `cuda-bindings`,
which `bindings/cyruntime.py` redirects. The rest of the wheels is used as it is.
"""

import os
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import distributions
from pathlib import Path

HERE = Path(__file__).resolve().parent
PACKAGES = Path(sysconfig.get_path("platlib"))
BUILT = Path(sys.prefix) / "cuda-emulation"
SUFFIX = sysconfig.get_config_var("EXT_SUFFIX")
RUNTIME = PACKAGES / f"cupy_backends/cuda/api/runtime{SUFFIX}"
CUBLAS = PACKAGES / f"cupy_backends/cuda/libs/cublas{SUFFIX}"
NCCL = PACKAGES / f"cupy_backends/cuda/libs/nccl{SUFFIX}"
CUPY = next(each for each in distributions() if each.name.startswith("cupy-cuda"))
USES_BINDINGS = any(each.startswith("cuda-bindings") for each in CUPY.requires or [])
BINDINGS = PACKAGES / "cuda/bindings/cyruntime"
CUDA = int(CUPY.name.removeprefix("cupy-cuda").removesuffix("x"))
TOOLKIT = ["nvidia/cu13/include"] if CUDA >= 13 else ["nvidia/cuda_runtime/include", "nvidia/cuda_nvcc/include"]
HEADERS = (*TOOLKIT, "nvidia/nccl/include", "cupy/_core/include/cupy/_cccl/libcudacxx")
COMPILE = ["g++", "-std=c++17", "-shared", "-fPIC", *(f"-isystem{PACKAGES / each}" for each in HEADERS)]
PROFILER_HEADER = 'extern "C" int cudaProfilerStart(), cudaProfilerStop();'
CYTHON_CONSTANTS = f"CUPY_USE_CUDA_PYTHON=False,CUPY_CUDA_VERSION={CUDA}000,CUPY_HIP_VERSION=0"

# A .pth file sets these and loads the libraries, so that every process of the environment finds the emulation.
START_UP = {
    "CUPY_COMPILE_WITH_PTX": "1",
    "CUPY_ACCELERATORS": "",  # CUB is machine code
    "CUDA_CACHE_DISABLE": "1",
    "CUDA_EMULATION": str(BUILT),
}
KERNEL_CACHE = f"os.environ.setdefault('CUPY_CACHE_DIR', {str(BUILT / 'cupy')!r})"  # a test may name another
# The cached result of the probe for a CUDA-aware MPI depends on this variable, which Open MPI and MPICH ignore.
IN_PROBE_KEY = "os.environ['MV2_USE_CUDA'] = os.environ.get('EMULATED_CUDA_AWARE_MPI', '0')"
NVML = [  # PyTorch needs these if it finds the library; they report that the driver is not loaded
    "nvmlInit_v2",
    "nvmlDeviceGetComputeRunningProcesses",
    "nvmlDeviceGetHandleByPciBusId_v2",
    "nvmlDeviceGetNvLinkRemoteDeviceType",
    "nvmlDeviceGetNvLinkRemotePciInfo_v2",
    "nvmlSystemGetCudaDriverVersion_v2",
]


def run(*command, **options):
    """Return a command's output. Its messages are shown only if it fails."""
    done = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    if done.returncode:
        sys.exit(f"{shlex.join(map(str, command))} failed:\n{done.stderr}")
    return done.stdout


def compile_cupy_runtime():
    """Download CuPy's source package, and compile its runtime module to an object file. Return that file."""
    compiled = BUILT / f"runtime-{CUPY.version}.o"
    if compiled.exists():
        return compiled
    with tempfile.TemporaryDirectory() as folder:
        # pip unpacks the package, and then fails to configure it without a CUDA toolkit.
        options = ["--no-deps", "--no-binary=cupy", "--no-build-isolation", "--no-clean", f"--dest={folder}"]
        pip = [sys.executable, "-m", "pip", "download", *options, f"cupy=={CUPY.version}"]
        done = subprocess.run(pip, env={**os.environ, "TMPDIR": folder}, capture_output=True, text=True, check=False)
        source = next(Path(folder).glob("*/*/cupy_backends/cuda/api/runtime.pyx"), None)
        if source is None:
            sys.exit(f"cannot download CuPy's source package:\n{done.stdout}{done.stderr}")
        cython = [sys.executable, "-m", "cython", "-3", "--cplus", "-E", CYTHON_CONSTANTS]
        run(*cython, source, cwd=source.parents[3])
        Path(folder, "cuda_profiler_api.h").write_text(PROFILER_HEADER)
        includes = f"-I{sysconfig.get_path('include')}", f"-I{folder}"
        run(*COMPILE, "-w", "-c", *includes, source.with_suffix(".cpp"), "-o", compiled)
    return compiled


def compile_part(source):
    translate = shlex.join([sys.executable, "-ES", str(HERE / "ptx" / "translate.py")])
    macros = f'-DKERNEL_CACHE="{BUILT}/kernels"', f'-DTRANSLATE="{translate}"'
    run(*COMPILE, "-O2", "-Wall", "-Werror", *macros, "-c", source, "-o", compiled := BUILT / f"{source.stem}.o")
    return compiled


def cuda_symbols(*options):
    return set(re.findall(r" [TU] ((?:cuda|cublas|nccl)[A-Z]\w+)", run("nm", *options)))


def write_stubs(names, body='puts("{} is not emulated"); fflush(0); abort();'):
    """Write functions for calls that are linked but not emulated. By default, they abort with their names."""
    stubs = (f'extern "C" int {name}() {{ {body.format(name)} }}' for name in names)
    (file := BUILT / "stubs.cpp").write_text("\n".join(["#include <cstdio>", "#include <cstdlib>", *sorted(stubs)]))
    return file


def link(soname, *inputs):
    (versions := BUILT / "versions").write_text(f"libcublas.so.{CUDA} {{ global: cublas*; }};")
    run(*COMPILE, *inputs, f"-Wl,--version-script={versions},-soname={soname},-rpath={BUILT}", "-o", BUILT / soname)
    return BUILT / soname


def link_for_bindings(parts):
    """Link the driver with the address of each runtime call. As with a direct call, LD_PRELOAD can replace it."""
    names = set(re.findall(r" (cuda[A-Z]\w+)\(", BINDINGS.with_suffix(".pxd").read_text()))
    emulated = cuda_symbols("--defined-only", *parts)
    symbols = {name: f"{name}_v2" if f"{name}_v2" in emulated else name for name in sorted(names)}
    lines = (f"int {symbol}(); auto* address_of_{name} = {symbol};" for name, symbol in symbols.items())
    (addresses := BUILT / "addresses.cpp").write_text("\n".join(['extern "C" {', *lines, "}"]))
    BINDINGS.mkdir(exist_ok=True)  # Python prefers a package to the module of the same name
    shutil.copy(HERE / "bindings/cyruntime.py", BINDINGS / "__init__.py")
    return link("libcuda.so.1", *parts, addresses, write_stubs(set(symbols.values()) - emulated))


def link_for_cupy_runtime(parts, runtime):
    """Link the driver, and CuPy's runtime module against it."""
    driver = link("libcuda.so.1", *parts, write_stubs(cuda_symbols(runtime) - cuda_symbols("--defined-only", *parts)))
    RUNTIME.unlink()
    run(*COMPILE, runtime, driver, f"-Wl,-rpath={BUILT}", "-o", RUNTIME)
    return driver


def main():
    shutil.rmtree(BUILT / "kernels", ignore_errors=True)
    (BUILT / "kernels").mkdir(parents=True)
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        runtime = None if USES_BINDINGS else pool.submit(compile_cupy_runtime)
        parts = {source.stem: pool.submit(compile_part, source) for source in (HERE / "library").glob("*.cpp")}
    blas, nccl = parts.pop("blas").result(), parts.pop("nccl").result()
    rest = [each.result() for each in parts.values()]
    driver = link_for_cupy_runtime(rest, runtime.result()) if runtime else link_for_bindings(rest)
    missing = cuda_symbols("-D", CUBLAS) - cuda_symbols(blas)
    libraries = [
        driver,
        link(f"libcublas.so.{CUDA}", blas, write_stubs(missing), driver),
        link(f"libcublasLt.so.{CUDA}", "-xc", os.devnull),
        link("libnccl.so.2", nccl, write_stubs(cuda_symbols("-D", NCCL) - cuda_symbols(nccl)), driver),
        link("libnvidia-ml.so.1", write_stubs(NVML, "return 9;")),  # UCX links it
    ]
    if CUDA < 13:  # CuPy 13 does not find NVIDIA's wheels by itself
        libraries += sorted((PACKAGES / "nvidia/cuda_nvrtc/lib").glob("libnvrtc*.so.*"))
        START_UP["CUDA_PATH"] = str(PACKAGES / "nvidia/cuda_runtime")
    loads = "; ".join(f"ctypes.CDLL({str(each)!r})" for each in libraries)
    start_up = f"import ctypes, os; os.environ.update({START_UP!r}); {KERNEL_CACHE}; {IN_PROBE_KEY}; {loads}\n"
    (PACKAGES / "cuda_emulation.pth").write_text(start_up)


if __name__ == "__main__":
    main()

"""Make PyTorch's CUDA build use the emulation. Run `build.py` first, and install PyTorch with `--no-deps`.

The wheel's files stay unchanged. NVIDIA's libraries are replaced by ones whose functions abort when called.
"""

import os
import re
import shutil

from build import BUILT, COMPILE, HERE, PACKAGES, run, write_stubs

TORCH = PACKAGES / "torch"
DRIVER = BUILT / "libcuda.so.1"
EMULATED = ("libcuda.so.1", "libcublas.so.13", "libnccl.so.2")
REAL = ("libnvrtc.so.13",)


def required_versions(headers, library):
    """Return the symbol versions that the output of `objdump -p` requires of a library."""
    sections = re.findall(rf"required from {library}:\n((?:    .*\n)+)", headers)
    return set(re.findall(r"(\S+)\n", "".join(sections)))


def replace_nvidia_libraries():
    own = [each for each in (TORCH / "lib").glob("*.so") if not each.is_symlink()]
    headers = run("objdump", "-p", *own)
    called = set(re.findall(r" U ((?:__cuda|cu|nccl|nvshmem)\w+)", run("nm", "-Du", *own)))
    emulated = set(re.findall(r" T (\w+)", run("nm", "-D", *(BUILT / name for name in EMULATED))))
    stubs = write_stubs(called - emulated)
    script = BUILT / "versions"
    for name in set(re.findall(r"NEEDED +(lib(?:cu|nccl|nv)\S+)", headers)).difference(EMULATED, REAL):
        script.write_text("".join(f"{each} {{}};" for each in required_versions(headers, name) or [name]))
        inputs = [stubs, "-Wl,--no-as-needed", DRIVER] if "cudart" in name else ["-xc", os.devnull]
        run(*COMPILE, *inputs, f"-Wl,--version-script={script},-soname={name},-rpath={BUILT}", "-o", BUILT / name)
        link = TORCH / "lib" / name
        link.unlink(missing_ok=True)
        link.symlink_to(BUILT / name)
    # The real runtime is installed for its headers, and would be found first.
    (PACKAGES / "cuda_emulation_torch.pth").write_text(f"import ctypes; ctypes.CDLL('{BUILT}/libcudart.so.13')\n")


def install_plugin():
    source = HERE / "pytorch/operators.cpp"
    built = BUILT / "operators.so"
    changed = max(each.stat().st_mtime for each in (source, HERE / "library/emulation.h"))
    if not built.exists() or built.stat().st_mtime < changed:
        libraries = f"-L{TORCH}/lib", "-lc10", "-lc10_cuda", "-ltorch_cpu", "-ltorch_cuda", DRIVER
        run(*COMPILE, "-std=c++20", f"-I{TORCH}/include", source, *libraries, "-o", built)
    shutil.copy(HERE / "pytorch/plugin.py", PACKAGES / "emulated_torch.py")
    info = PACKAGES / "emulated_torch-0.dist-info"
    info.mkdir(exist_ok=True)
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: emulated-torch\nVersion: 0\n")
    (info / "entry_points.txt").write_text("[torch.backends]\nemulation = emulated_torch:install\n")


if __name__ == "__main__":
    replace_nvidia_libraries()
    install_plugin()

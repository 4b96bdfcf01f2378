"""The doctor reports packages that hide a site's build or are too old, and nothing else."""

import sys

import pytest

from hpcdist.launch import checks
from hpcdist.tools.doctor import packages


def install(folder, package, tag="manylinux_2_28_x86_64"):
    (metadata := folder / f"{package}.dist-info").mkdir(parents=True)
    (metadata / "WHEEL").write_text(f"Tag: cp311-cp311-{tag}\n")
    return str(folder)


def judged(*folders):
    return [*packages.judge(folders, folders, own=folders[:1])]


@pytest.mark.parametrize(
    ("own", "sites"),
    [
        ("numpy-2.4.0", "numpy-1.26.4"),
        ("mpi4py-4.1.0", "mpi4py-4.1.0"),
        ("h5py-3.15.0", "h5py-3.11.0"),
        ("cupy_cuda12x-14.2.0", "cupy-13.6.0"),
        ("torch-2.13.0+cpu", "torch-2.5.0a0+git1"),
    ],
)
def test_a_hidden_build_is_reported(tmp_path, own, sites):
    (finding,) = judged(install(tmp_path / "venv", own), install(tmp_path / "site", sites))
    assert f"hides {sites.split('-')[1]} in {tmp_path}/site" in finding.found
    assert f"`pip uninstall {own.split('-')[0]}`" in finding.todo


@pytest.mark.parametrize(
    ("own", "sites"),
    [("mpi4py_fft-2.0.6", "mpi4py-4.0.3"), ("mpi4py-4.1.0", "mpi4py-3.1.6"), ("torch-2.9.1", "torchx-3.0.0")],
)
def test_other_packages_and_necessary_replacements_are_not_reported(tmp_path, own, sites):
    assert judged(install(tmp_path / "venv", own), install(tmp_path / "site", sites)) == []


def test_a_rebuilt_h5py_may_hide_the_sites(tmp_path):
    own = install(tmp_path / "venv", "h5py-3.15.0", "linux_x86_64")
    assert judged(own, install(tmp_path / "site", "h5py-3.11.0")) == []


def test_a_folder_does_not_hide_itself(tmp_path):
    (tmp_path / "lib64").symlink_to("lib")
    assert judged(install(tmp_path / "lib", "numpy-2.4.0"), str(tmp_path / "lib64")) == []


def test_an_old_package_is_reported(tmp_path):
    (finding,) = judged(install(tmp_path, "h5py-3.9.0"))
    assert finding.why == "hpcdist needs 3.11 or later"


def test_an_isolated_venv_hides_the_packages_of_a_python_that_has_mpi4py(tmp_path, monkeypatch):
    monkeypatch.setattr(packages.site, "getsitepackages", lambda prefixes: prefixes)
    monkeypatch.setattr(sys, "prefix", install(tmp_path / "venv", "numpy-2.4.0"))
    monkeypatch.setattr(sys, "base_prefix", install(tmp_path / "site", "numpy-1.26.4"))
    monkeypatch.setattr(sys, "path", [sys.prefix])
    assert packages.findings() == []
    install(tmp_path / "site", "mpi4py-4.0.3")
    assert [finding.name for finding in packages.findings()] == ["numpy"]


def test_condas_mpi_that_hides_the_sites_is_reported(tmp_path, monkeypatch):
    monkeypatch.setattr(checks, "MPI_WHEELS", ())
    monkeypatch.setattr(sys, "prefix", str(tmp_path / "conda"))
    (tmp_path / "conda/conda-meta").mkdir(parents=True)
    (site := tmp_path / "libmpi.so.40").touch()
    loaded = f"{sys.prefix}/lib/libmpi.so.12"
    finding, _, _ = checks.hidden_site_library(loaded, {"LD_LIBRARY_PATH": str(tmp_path)})
    assert finding == f"mpi4py loads the MPI of the conda environment, which hides {site}"
    assert checks.hidden_site_library(loaded, {}) is None

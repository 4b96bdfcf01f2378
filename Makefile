# `make demo` and `make test` do all set-up on a fresh machine. `make help` lists the targets.

PYTHON ?= python3
VENV   ?= .venv
MPI    ?= openmpi
TORCH  ?= .venv-torch
BENCH  ?= .venv-bench
MPIO   ?= .venv-mpio
MPICH  ?= .venv-mpich
CUPY   ?= .venv-cupy
OUTSIDE ?= .venv-outside
AWARE  ?= .venv-cuda-aware
BUILDS ?= .venv-builds
RELEASES ?= .venv-releases
RELEASE ?= f32bfe4
SEED   ?= 1

BIN     := $(VENV)/bin
HPCDIST := $(BIN)/hpcdist
STAMP   := $(VENV)/.installed-$(MPI)
PIP     := -m pip install --quiet --disable-pip-version-check
DEMO    := demo
FASHION := /usr/share/datasets/fashion-mnist

define HELP
Getting started
  make demo            install into $(VENV), then train, resume and tune on 4 ranks
  make test            the tests that need only one machine (test-unit, test-mpi, ... run parts of it)
  make docs            build the manual and the API reference into site/
  make checks          formatting, lint, types, import layers, C and CUDA compilation, the manual
  make extensions      compile the C extensions in place, and show the compiler's errors
  make clean           remove everything that the other targets made
More tests, all run by .ci/run
  make test-long       killed training runs, the doctor, the manual's examples, CUDA kernels on the host
  make test-native     the C extensions under AddressSanitizer, UBSan and ThreadSanitizer
  make test-builds     a wheel built with clang and fast math, on the newest Python; needs micromamba
  make test-cupy       GPU buffers with the real CuPy and NVRTC, on an emulation of CUDA
  make test-cuda-aware the same with a CUDA-aware Open MPI; needs micromamba
  make test-torch-cuda PyTorch's CUDA build on that emulation: calls, the backend and training
  make test-torch      the PyTorch backend and adapters, in an environment with PyTorch
  make test-mpich      rank failures and generated mpi4py programs under MPICH
  make test-mpio       checkpoints through parallel HDF5; installs Debian's HDF5, as root
  make test-cluster    virtual hosts; installs iproute2, as root
  make test-slurm      the job scripts under a real Slurm on virtual hosts; installs it, as root
Tests outside CI
  make test-soak       benchmark and report tests, and the cases that CI only samples
  make test-full       every combination of dtype, operator, algorithm and number of ranks
  make test-gpu        kernels and device buffers on real GPUs; needs CuPy, and PyTorch for its part
  make native-soak     more of test-native, also on emulated Arm; installs a cross compiler and QEMU, as root
  make soak            test-soak, native-soak, torch-soak, cupy-soak, outside-suites, hours of random calls and kills
  make torch-cuda-soak all of test-torch-cuda, 150 generated runs, and a ResNet under Slurm; part of soak, as root
  make builds-soak     wheels with the oldest dependencies, with Intel's icx, and on Fashion-MNIST; part of soak
  make generated-runs  hpcdist train against plain PyTorch on 500 seeded runs; part of soak
  make generated-programs  2,000 seeded mpi4py programs with and without hpcdist, on both libraries; part of soak
  make release-behaviour  examples, job scripts and seeded runs with RELEASE and with today's code; part of soak, as root
  make outside-suites  the tests of mpi4py, PyLops-MPI and Heat, with and without the drop-in; part of soak
  make host-trials     training under Slurm through 30 seeded faults of hosts and ranks; part of soak, as root
  make cluster-trials  the same through 30 seeded faults of storage and programs; part of soak, as root
  make slow-host-trials  slow-hosts.sbatch on 30 seeded plants of slow hosts and uplinks; part of soak, as root
  make large-jobs      one rank's cost in jobs of up to 16,384 ranks, and 64 real ranks on 16 virtual hosts
  make mutants         mutation testing; writes to results/
Benchmarks; they write to results/, and those on virtual hosts need root
  make bench           all-reduce against Open MPI, MPICH, Intel MPI and Gloo; 4 hours, or set BENCH_SECONDS
  make bench-dropin, bench-backend, bench-overlap, bench-algorithms, bench-controller, bench-checkpoints, bench-gpu
  make bench-accuracy, crash-report, figures
Variables: VENV=dir, PYTHON=python3.12, MPI=openmpi|mpich|none (use the cluster's MPI)
endef

.PHONY: help
help:
	$(info $(HELP))
	@true

# Tests start thousands of processes, and each would otherwise compile all sources again.
unexport PYTHONDONTWRITEBYTECODE

# $(call debian,PROGRAMS,PACKAGES): as root, install the packages if one of the programs or files is missing.
define debian
@for program in $(1); do PATH="$$PATH:/usr/sbin:/sbin" command -v $$program >/dev/null || \
	    [ -e $$program ] || missing=yes; done; \
	if [ "$$missing" ] && [ "$$(id -u)" = 0 ]; then \
	    apt-get update && apt-get install -y --no-install-recommends $(2); fi
endef

# --- Environments ---

# All environments share the C extensions in kernels/. The first one to be installed after a change compiles them.
PROJECT := setup.cfg pyproject.toml setup.py $(wildcard kernels/*/*.[ch])

# Install what compiling needs, if possible. Without it, hpcdist runs as plain Python.
sysconfig = $(shell $(PYTHON) -c 'import sysconfig; print(sysconfig.$(1))')
define compiler
-$(call debian,gcc /usr/include/stdio.h,gcc libc6-dev)
-$(call debian,$(call sysconfig,get_path("include"))/Python.h,python$(call sysconfig,get_python_version())-dev)
endef

# mpi4py finds the MPI library at run time, so one wheel serves Open MPI, MPICH and a cluster's own. --no-compile saves
# half a minute: Python compiles only the files that are imported.
comma := ,
$(STAMP): $(PROJECT)
	@echo "== Installing into $(VENV)"
	$(compiler)
	@$(PYTHON) -m venv $(VENV)
	@$(BIN)/python $(PIP) --no-compile --editable '.[digits,test$(if $(filter-out none,$(MPI)),$(comma)$(MPI))]'
	@touch $@

$(VENV)/.installed-lint: setup.cfg | $(STAMP)
	$(BIN)/python $(PIP) --no-compile --editable '.[lint,docs]'
	touch $@

# PyTorch has its own environment because of its size. Where the default package index has only the CUDA build, set
# TORCH_OPTIONS to the pip options that select the CPU build.
TORCH_OPTIONS ?=
$(TORCH)/.installed: $(PROJECT)
	$(compiler)
	$(PYTHON) -m venv $(TORCH)
	$(TORCH)/bin/python $(PIP) --no-compile $(TORCH_OPTIONS) torch==2.13.0
	$(TORCH)/bin/python $(PIP) --no-compile --editable '.[openmpi,test]' expecttest
	touch $@

# A release from git history. It gets the library versions of $(TORCH), so that only hpcdist differs.
$(RELEASES)/%/.installed: $(TORCH)/.installed
	@git cat-file -e '$*^{commit}' 2>/dev/null || \
	    { echo "The release $* is not in the git history here. Use a full clone, or git fetch --unshallow." >&2; exit 1; }
	$(PYTHON) -m venv $(@D)
	git archive --prefix=source/ $* | tar -x -C $(@D)
	$(TORCH)/bin/python -m pip freeze --exclude hpcdist > $(@D)/libraries.txt
	$(@D)/bin/python $(PIP) --no-compile --constraint $(@D)/libraries.txt $(TORCH_OPTIONS) torch
	$(@D)/bin/python $(PIP) --no-compile --constraint $(@D)/libraries.txt '$(abspath $(@D))/source[openmpi,test]'
	touch $@

# The real CuPy and NVRTC on an emulation of CUDA. The emulation supports what these versions call and generate.
CUPY_PINS := cupy-cuda13x==14.2.0 nvidia-cuda-nvrtc==13.0.88 nvidia-cuda-runtime==13.0.96 nvidia-cuda-crt==13.0.88 \
    nvidia-nccl-cu13==2.30.7 'Cython>=3.1,<4'
$(CUPY)/.installed: $(PROJECT)
	$(compiler)
	$(call debian,g++ nm,g++ binutils)
	$(PYTHON) -m venv $(CUPY)
	$(CUPY)/bin/python $(PIP) --no-compile --editable '.[openmpi,digits,test]' $(CUPY_PINS)
	touch $@

$(CUPY)/.emulated: setup.cfg tests/cuda_emulation/build.py $(wildcard tests/cuda_emulation/*/*.*) | $(CUPY)/.installed
	$(CUPY)/bin/python tests/cuda_emulation/build.py
	touch $@

# PyTorch's CUDA build in the same environment. --no-deps leaves out 4 GB of NVIDIA's libraries.
TORCH_CUDA_PINS := torch==2.14.1 filelock typing-extensions sympy mpmath networkx jinja2 markupsafe fsspec
$(CUPY)/.torch: tests/cuda_emulation/build_torch.py $(CUPY)/.emulated
	$(CUPY)/bin/python $(PIP) --no-compile --no-deps $(TORCH_CUDA_PINS)
	$(CUPY)/bin/python tests/cuda_emulation/build_torch.py
	touch $@

# $(call conda,PACKAGES): create the environment in which the target is the stamp file.
define conda
@command -v micromamba >/dev/null || { echo "micromamba is needed to install $(1)" >&2; exit 1; }
micromamba create --quiet --yes --prefix $(abspath $(@D)) --channel conda-forge $(1)
touch $@
endef

# conda-forge builds Open MPI with CUDA, unlike the wheel.
$(AWARE)/.installed:
	$(call conda,openmpi=5.0.11)

# The tools of tests/builds. Each test has its own environment, which uv fills in seconds.
TOOLS_newest := python=3.14 uv
TOOLS_oldest := python=3.11
TOOLS_icx    := dpcpp_impl_linux-64=2025.3.2
$(BUILDS)/%/.installed:
	$(call conda,$(TOOLS_$*))

# Third-party users of mpi4py, for the drop-in. Heat needs an older PyTorch, and PyLops-MPI's FFTs are built against FFTW.
OUTSIDE_PINS := mpi4py==4.1.2 heat==1.8.0 pylops-mpi==0.8.0 pylops==2.9.0 pyproximal==0.13.0 mpi4py-fft==2.0.6 pySDC==5.9
$(OUTSIDE)/.installed: $(PROJECT)
	$(compiler)
	$(call debian,/usr/include/fftw3.h,libfftw3-dev)
	$(PYTHON) -m venv $(OUTSIDE)
	$(OUTSIDE)/bin/python $(PIP) --no-compile $(TORCH_OPTIONS) torch==2.11.0 torchvision==0.26.0
	$(OUTSIDE)/bin/python $(PIP) --no-compile --editable '.[openmpi]' pytest pytest-mpi $(OUTSIDE_PINS)
	touch $@

# MPICH has no ULFM, so it exercises the other way of tolerating rank failures.
$(MPICH)/.installed: $(PROJECT)
	$(compiler)
	$(PYTHON) -m venv $(MPICH)
	$(MPICH)/bin/python $(PIP) --no-compile --editable '.[mpich,test]'
	touch $@

# The h5py wheel has no MPI support, so this one is built against Debian's parallel HDF5. The build is not isolated, so
# that mpi4py can stay a wheel, and bypasses pip's cache, which would mix it up with other builds of h5py.
HDF5_DEV   := libhdf5-openmpi-dev libopenmpi-dev openmpi-bin hdf5-tools pkg-config gcc libc6-dev
HDF5_BUILD := HDF5_MPI=ON HDF5_PKGCONFIG_NAME=hdf5-openmpi H5PY_SETUP_REQUIRES=0 CC=mpicc.openmpi CFLAGS="-O0 -g0"
$(MPIO)/.installed: $(PROJECT)
	$(compiler)
	$(call debian,mpicc.openmpi h5pcc.openmpi h5dump pkg-config gcc,$(HDF5_DEV))
	pkg-config --exists hdf5-openmpi || { echo "HDF5 for Open MPI is missing; as root: apt-get install $(HDF5_DEV)" >&2; exit 1; }
	$(PYTHON) -m venv $(MPIO)
	$(MPIO)/bin/python $(PIP) 'Cython>=3,<4' 'numpy>=2' 'setuptools>=77' packaging pkgconfig wheel mpi4py
	$(MPIO)/bin/python -c 'import h5py' 2>/dev/null || \
	    $(HDF5_BUILD) $(MPIO)/bin/python $(PIP) --no-cache-dir --no-build-isolation --no-deps --no-binary=h5py h5py
	$(MPIO)/bin/python $(PIP) --no-compile --editable '.[openmpi,test]'
	$(MPIO)/bin/python -c 'import h5py; exit(not h5py.get_config().mpi and "this h5py has no MPI: remove $(MPIO)")'
	touch $@

.PHONY: test-environment parallel-hdf5 extensions clean
test-environment: $(STAMP)
parallel-hdf5: $(MPIO)/.installed

extensions: $(STAMP)
	HPCDIST_COMPILED=1 $(BIN)/python $(PIP) --no-compile --no-deps --editable .

clean:
	rm -f kernels/*.so
	rm -rf $(VENV) $(MPIO) $(MPICH) $(TORCH) $(CUPY) $(AWARE) $(OUTSIDE) $(BUILDS) $(RELEASES) $(BENCH) $(DEMO) site build dist *.egg-info .pytest_cache .mypy_cache .ruff_cache

# --- Demo and documentation ---

DEMO_TRAIN := $(HPCDIST) run -n 4 -- hpcdist train --data digits --model mlp --seed 5 --lr-schedule constant \
    --algorithm binary_blocks --out $(DEMO)/train --checkpoint-every 45
EPOCH_LINES := sed -nE 's/ +[0-9:]+ elapsed.*//; /^(epoch|complete)|resumed from/p'
# $(call logged,NAME,FILTER,COMMAND): keep the command's output in the demo folder and show a part of it.
logged = @$(3) > $(DEMO)/$(1).log && $(2) $(DEMO)/$(1).log | fold -s -w 100

.PHONY: demo docs figures
demo: $(STAMP)
	@rm -rf $(DEMO) && mkdir $(DEMO)
	@echo "== The ring all-reduce on 4 ranks (0->1 c3+: rank 0 sends chunk 3, rank 1 adds it)"
	$(call logged,show,head -n 7,$(HPCDIST) show ring -n 4 --figure $(DEMO)/ring.png)
	@echo "== Training an MLP on handwritten digits: 4 ranks, 3 epochs"
	$(call logged,train,$(EPOCH_LINES),$(DEMO_TRAIN) --epochs 3)
	@echo "== Resuming from the checkpoint, up to 6 epochs"
	$(call logged,resume,$(EPOCH_LINES),$(DEMO_TRAIN) --epochs 6 --resume auto)
	@echo "== Measuring every all-reduce algorithm against the MPI library's"
	$(call logged,sweep,sed -n '/Fastest hpcdist algorithm/$(comma)$$p',$(HPCDIST) run -n 4 -- hpcdist sweep \
	    --min-bytes 64 --max-bytes 1MiB --step-factor 4 --format wide --json $(DEMO)/sweep.json \
	    --csv $(DEMO)/sweep.csv --figure $(DEMO)/sweep --tune $(DEMO)/selection.json)
	@echo "== Files"
	@echo "$(DEMO)/ring.png         the ring algorithm, drawn"
	@echo "$(DEMO)/train/           training.png, log.csv, summary.json and the HDF5 checkpoints"
	@echo "$(DEMO)/sweep.png        bandwidth by size; the numbers are in sweep.json and sweep.csv"
	@echo "$(DEMO)/selection.json   the tuned choices; use them with export HPCDIST_SELECTION=FILE"
	@echo "$(DEMO)/*.log            the full output of each step"
	@$(BIN)/python -c "import json; s = json.load(open('$(DEMO)/train/summary.json')); \
	print(f\"== Result: test accuracy {s['test_accuracy']:.1%} after {s['steps']} steps on \
	{s['execution']['ranks']} ranks, resumed from step {s['resumed_from']}\")"

docs: $(VENV)/.installed-lint
	$(BIN)/mkdocs build
	@echo "open site/index.html"

figures: $(STAMP)
	$(HPCDIST) show binary_blocks -n 6 --figure results/figures/binary_blocks-6.png
	$(HPCDIST) run -n 7 -- hpcdist sweep --min-bytes 8 --max-bytes 4MiB --step-factor 8 --json results/sweep-7-ranks/sweep.json \
	    --csv results/sweep-7-ranks/sweep.csv --figure results/sweep-7-ranks/sweep

# --- Static checks ---

.PHONY: checks lint lint-c check-kernels
checks: $(VENV)/.installed-lint
	$(MAKE) --no-print-directory --jobs=2 --output-sync lint check-kernels docs

lint: $(VENV)/.installed-lint lint-c
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports
	$(BIN)/shellcheck jobscripts/*.sbatch

# The headers of Python and NumPy count as system headers, so that their warnings are not reported.
C_FILES = $(shell find kernels $(wildcard tests/native) -name '*.[ch]' | sort)
C_FLAGS = -std=c11 -ffp-contract=off -fopenmp-simd -Wall -Wextra -Wpedantic -Werror -Ikernels/engine $(shell $(BIN)/python -c \
    'import numpy, sysconfig; print("-isystem", sysconfig.get_path("include"), "-isystem", numpy.get_include())')
lint-c: $(VENV)/.installed-lint
	$(BIN)/clang-format --dry-run -Werror $(C_FILES)
	$(BIN)/clang-tidy --quiet $(filter %.c,$(C_FILES)) -- $(C_FLAGS)
	for source in $(filter %.c,$(C_FILES)); do $(CC) $(C_FLAGS) -O2 -c -o /dev/null $$source || exit 1; done

# Compile the CUDA kernels for several GPU generations, with warnings as errors. This needs nvcc but no GPU.
NVCC  ?= nvcc
ARCHS ?= 75 80 90
check-kernels:
	@command -v $(NVCC) >/dev/null || { echo "check-kernels: skipped, because $(NVCC) (CUDA toolkit) is not installed"; exit 0; }; \
	for source in kernels/*.cu; do printf "$$source %s\n" $(ARCHS); done | xargs -n 2 -P "$$(nproc)" sh -c \
	    'echo "$(NVCC) sm_$$2 $$1"; exec $(NVCC) -std=c++17 -Werror all-warnings -Wno-deprecated-gpu-targets -ftz=true \
	        -arch=sm_$$2 -cubin -o /dev/null "$$1"' sh

# --- Tests ---

# Multi-rank tests run on 3 ranks, and those marked every_size on the other SIZES too, or on MORE_SIZES in test-long.
# MATRIX=full runs every combination on every size. TESTS replaces a target's own pytest arguments.
MATRIX       ?=
TESTS        ?=
MORE_SIZES   := 5 8
SIZES        ?= 1 2 3 4 $(if $(filter full,$(MATRIX)),$(MORE_SIZES))
WHOLE_ON     := $(if $(filter full,$(MATRIX)),$(SIZES),3)
MARKS        ?= $(if $(TESTS)$(filter full,$(MATRIX)),,-m "not long and not soak")
LOCAL        := tests/crash tests/jobs tests/compat tests/unit
export HPCDIST_TEST_MATRIX := $(MATRIX)

on_ranks = HPCDIST_TEST_MATRIX=$$(echo " $(WHOLE_ON) " | grep -q " $$n " && echo $(MATRIX) || echo every_size:$$n) \
    timeout -k 10 900 $(HPCDIST) run -n $$n -- python -m pytest -q --durations=8 --color=no -p no:cacheprovider \
    --with-mpi $(MARKS) $(or $(TESTS),$(1))

# Three workers for two cores, because many tests wait for jobs that they have started.
WORKERS ?= $(shell echo $$(($$(nproc) * 3 / 2)))
in_parallel = $(BIN)/python -m pytest -q --durations=15 --numprocesses $(or $(2),$(WORKERS)) --dist worksteal \
    $(or $(TESTS),$(1))

.PHONY: test compiled-code test-local test-unit test-jobs test-mpi test-cupy test-cuda-aware cupy-soak test-long test-soak test-full test-gpu \
        test-cluster test-slurm test-mpio test-mpich test-torch torch-soak test-torch-cuda torch-cuda-soak test-native native-soak
test: $(STAMP)
	@set -e; for part in compiled-code test-local test-mpi; do begun=$$(date +%s); \
	    $(MAKE) --no-print-directory $$part; \
	    took="$$took$$(printf '%6d s  %s' $$(($$(date +%s) - begun)) $$part)\n"; done; printf "\n$$took"
	@echo "All tests passed. 'make help' lists the suites for GPU buffers, PyTorch and clusters."

compiled-code: $(STAMP)
	$(HPCDIST) precompile

test-local: $(STAMP)
	$(call in_parallel,$(MARKS) $(LOCAL))

test-unit: $(STAMP)
	$(call in_parallel,tests/unit)

test-jobs: $(STAMP)
	$(call in_parallel,tests/crash tests/jobs)

test-mpi: $(STAMP)
	set -e; for n in $(SIZES); do echo "== tests/mpi on $$n ranks"; $(call on_ranks,tests/mpi); done

test-long: $(STAMP)
	$(MAKE) --no-print-directory test-local test-mpi MARKS='-m "long and not soak"' SIZES=3
	$(MAKE) --no-print-directory test-mpi SIZES='$(MORE_SIZES)'

test-soak: export HPCDIST_MPICH_VENV := $(abspath $(MPICH))
test-soak: export HPCDIST_TORCH_VENV := $(abspath $(TORCH))
test-soak: $(STAMP) $(MPICH)/.installed $(TORCH)/.installed $(FASHION)
	$(BIN)/python $(PIP) --no-compile --editable '.[test-jupyter]'
	$(MAKE) --no-print-directory test-local test-mpi MARKS='-m soak' SIZES=3
	$(MAKE) --no-print-directory test-mpi SIZES=9 TESTS=tests/mpi/test_explicit.py
	$(MAKE) --no-print-directory test-cluster TESTS='-m soak tests/cluster --ignore tests/cluster/test_64_ranks.py'
	$(MAKE) --no-print-directory test-slurm TESTS='-m soak tests/slurm'

# These run in one process, because the tests share their object files.
test-native: $(STAMP)
	$(BIN)/python -m pytest -q --durations=5 $(or $(TESTS),-m "not soak" tests/native)

native-soak: $(STAMP)
	$(call debian,aarch64-linux-gnu-gcc /usr/aarch64-linux-gnu/include/stdio.h qemu-aarch64,\
	    gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user)
	$(MAKE) --no-print-directory test-native TESTS='-m soak tests/native'

test-full: $(STAMP)
	$(MAKE) --no-print-directory test MATRIX=full

# $(call emulated,RANKS,MARKS,MODES,FOLDER): run GPU tests with device memory that crashes MPI (0) or that it can read (1).
WITHOUT_TORCH := tests/gpu --ignore tests/gpu/pytorch
GPU_TESTS = python -m pytest -q --durations=5 --color=no -p no:cacheprovider
emulated = for aware in $(3); do echo "== tests/gpu on $(1) ranks, EMULATED_CUDA_AWARE_MPI=$$aware"; \
    EMULATED_CUDA_AWARE_MPI=$$aware EMULATION_SEED=$(SEED) timeout -k 10 7200 $(CUPY)/bin/hpcdist run -n $(1) -- \
    $(GPU_TESTS) --with-mpi -m "$(2)" $(or $(TESTS),$(4),$(WITHOUT_TORCH)); done

test-cupy: $(CUPY)/.emulated
	set -e; $(call emulated,2,gpu_sample,0)

# With AWARE_PML=ob1, Open MPI's own CUDA support moves the data. With ucx, UCX's does.
AWARE_PML   ?= ob1
AWARE_SIZES ?= 2
AWARE_MARKS ?= gpu_sample
AWARE_MPI = MPI4PY_LIBMPI=$(abspath $(AWARE))/lib/libmpi.so.40 LD_LIBRARY_PATH=$(abspath $(CUPY))/cuda-emulation \
    OMPI_MCA_opal_cuda_support=true OMPI_MCA_pml=$(AWARE_PML) OMPI_MCA_btl=self,smcuda,sm,tcp OMPI_MCA_coll=^ucc \
    OMPI_MCA_opal_common_ucx_tls=any OMPI_MCA_opal_common_ucx_devices=any \
    OMPI_MCA_osc=^ucx EMULATION_SEED=$(SEED)
test-cuda-aware: $(CUPY)/.emulated $(AWARE)/.installed
	set -e; for n in $(AWARE_SIZES); do echo "== tests/gpu on $$n ranks, with a CUDA-aware MPI"; \
	    $(AWARE_MPI) timeout -k 10 7200 $(CUPY)/bin/hpcdist run -n $$n -- \
	    $(GPU_TESTS) --with-mpi -m "$(AWARE_MARKS)" $(or $(TESTS),$(WITHOUT_TORCH)); done

test-torch-cuda: $(CUPY)/.torch
	set -e; $(call emulated,2,gpu_sample,0,tests/gpu/pytorch)

torch-cuda-soak: $(CUPY)/.torch $(AWARE)/.installed $(FASHION)
	$(CUPY)/bin/$(GPU_TESTS) -m "not mpi" tests/gpu/pytorch
	set -e; for n in 2 3; do $(call emulated,$$n,mpi,0,tests/gpu/pytorch); done
	$(MAKE) --no-print-directory test-cuda-aware AWARE_MARKS=mpi TESTS=tests/gpu/pytorch
	cd tests && $(abspath $(CUPY))/bin/hpcdist run -n 4 -- python -m generated_runs $$(($(SEED) * 150)) 150 cuda
	HPCDIST_AWARE_MPI='$(AWARE_MPI)' $(MAKE) --no-print-directory test-slurm TESTS='-k resnet tests/slurm'

cupy-soak: export HPCDIST_TEST_MATRIX := full
cupy-soak: $(CUPY)/.emulated
	$(CUPY)/bin/$(GPU_TESTS) -m "not mpi" $(WITHOUT_TORCH)
	set -e; for n in 1 2 3 4; do $(call emulated,$$n,mpi,0 1); done
	$(MAKE) --no-print-directory test-cuda-aware AWARE_SIZES='1 2 3 4' AWARE_MARKS=mpi \
	    TESTS='tests/gpu/test_aware_library.py tests/gpu/test_blocking_calls.py tests/gpu/test_gpu_own_loop.py tests/gpu/test_gpu_train.py tests/gpu/test_model_parallel.py'
	$(MAKE) --no-print-directory test-cuda-aware AWARE_PML=ucx
	$(call debian,tc,iproute2)
	HPCDIST_AWARE_MPI='$(AWARE_MPI)' $(CUPY)/bin/$(GPU_TESTS) tests/cluster/test_gpu_hosts.py
	HPCDIST_AWARE_MPI='$(AWARE_MPI)' $(MAKE) --no-print-directory test-slurm TESTS='-k cuda_aware tests/slurm'

test-gpu: $(STAMP)
	$(BIN)/python -m pytest -q tests/gpu
	set -e; for n in $(SIZES); do echo "== tests/gpu on $$n ranks"; \
	    timeout -k 10 1800 $(HPCDIST) run -n $$n -- python -m pytest -q --color=no -p no:cacheprovider --with-mpi -m mpi tests/gpu; done

# Without the rights or the tools to create virtual hosts, these tests are skipped with the reason.
test-cluster: $(STAMP)
	$(call debian,tc sshfs socat /usr/lib/openssh/sftp-server,iproute2 sshfs socat openssh-sftp-server)
	$(call in_parallel,-m "not soak" tests/cluster,2)

SLURM := slurm-wlm slurmctld slurmd slurm-client munge libpmi2-0 libpmix-dev
test-slurm: $(STAMP) $(CUPY)/.emulated
	$(call debian,tc slurmctld slurmd munged,iproute2 $(SLURM))
	HPCDIST_CUPY_VENV=$(abspath $(CUPY)) $(call in_parallel,-m "not soak" tests/slurm)

test-mpio: $(MPIO)/.installed $(STAMP)
	HPCDIST_SERIAL_PYTHON=$(abspath $(BIN)/python) $(MPIO)/bin/python -m pytest -q $(or $(TESTS),tests/mpio)

test-mpich: $(MPICH)/.installed
	$(MPICH)/bin/python -m pytest -q $(or $(TESTS),$(MARKS) tests/crash/test_lost_ranks.py)
	$(if $(TESTS),,$(MPICH)/bin/python -m pytest -q tests/jobs/test_generated_programs.py)

TORCH_SIZES ?= 2
TORCH_NODES ?= 2
WITHOUT_MPI ?= tests/adapters_mpi/test_backend_calls.py
test-torch: $(TORCH)/.installed
	set -e; for n in $(TORCH_SIZES); do echo "== tests/adapters_mpi on $$n ranks"; \
	    timeout -k 10 900 $(TORCH)/bin/hpcdist run -n $$n -- python -m pytest -q --color=no -p no:cacheprovider \
	    --with-mpi $(MARKS) tests/adapters_mpi; done
	set -e; for size in $(TORCH_NODES); do echo "== tests/adapters_mpi as without MPI, on nodes of $$size ranks"; \
	    HPCDIST_TEST_NODE_SIZE=$$size timeout -k 10 900 $(TORCH)/bin/hpcdist run -n 3 -- python -m pytest -q --color=no \
	    -p no:cacheprovider --with-mpi $(MARKS) $(WITHOUT_MPI); done
	$(TORCH)/bin/python -m pytest -q --durations=5 --numprocesses 2 $(MARKS) tests/adapters
	$(TORCH)/bin/python -m pytest -q tests/jobs/test_pages.py -k torch_programs

$(FASHION):
	apt-get update && apt-get install -y --no-install-recommends dataset-fashion-mnist

# More rank counts, the compiler, PyTorch's own suite, Fashion-MNIST, and a Hugging Face model, which is downloaded.
torch-soak: $(TORCH)/.installed $(FASHION)
	$(TORCH)/bin/python $(PIP) --no-compile transformers accelerate lightning deepspeed peft
	$(MAKE) --no-print-directory test-torch TORCH_SIZES="1 3 4" TORCH_NODES="1 2 3" MARKS= \
	    WITHOUT_MPI="$(wildcard tests/adapters_mpi/test_backend_*.py) tests/adapters_mpi/test_compression_hook.py"

.PHONY: clang test-builds builds-soak
clang:
	$(call debian,clang objdump,clang binutils)

test-builds builds-soak: export HPCDIST_BUILD_TOOLS := $(abspath $(BUILDS))
test-builds: $(STAMP)
	$(MAKE) --no-print-directory --jobs=2 clang $(BUILDS)/newest/.installed
	$(BIN)/python -m pytest -q -m "not soak" tests/builds

SOAK_TOOLS := newest oldest $(if $(filter x86_64,$(shell uname -m)),icx)
builds-soak: $(STAMP) $(FASHION) $(SOAK_TOOLS:%=$(BUILDS)/%/.installed)
	$(BIN)/python -m pytest -q --durations=10 $(or $(TESTS),-m soak tests/builds)

# --- Long seeded runs; each writes to results/ ---

.PHONY: soak generated-runs large-jobs mutants outside-suites random-calls crash-report replica-trials fault-report worker-trials island-kills
soak: test-soak builds-soak native-soak torch-soak generated-runs cupy-soak torch-cuda-soak outside-suites random-calls crash-report replica-trials fault-report \
    worker-trials island-kills large-jobs generated-programs host-trials cluster-trials slow-host-trials release-behaviour
	$(MAKE) --no-print-directory release-behaviour RELEASE=1e1522c

RUNS ?= 500
generated-runs: $(TORCH)/.installed
	cd tests && $(abspath $(TORCH))/bin/hpcdist run -n 4 -- python -m generated_runs $$(($(SEED) * $(RUNS))) $(RUNS)

# Each library runs PROGRAMS programs, on its own seeds.
PROGRAMS ?= 1000
.PHONY: generated-programs
generated-programs: $(STAMP) $(MPICH)/.installed
	cd tests && $(abspath $(BIN))/python -m generated_programs $$(((2 * $(SEED) - 2) * $(PROGRAMS))) $(PROGRAMS)
	cd tests && $(abspath $(MPICH))/bin/python -m generated_programs $$(((2 * $(SEED) - 1) * $(PROGRAMS))) $(PROGRAMS)

# OPTIONS=--help lists the options that select parts and seeds.
OPTIONS ?=
.PHONY: release-behaviour
release-behaviour: $(RELEASES)/$(RELEASE)/.installed
	$(call debian,tc slurmctld slurmd munged,iproute2 $(SLURM))
	PYTHONPATH=tests:tests/slurm $(TORCH)/bin/python -m release_behaviour $(RELEASES)/$(RELEASE) $(OPTIONS)

large-jobs: compiled-code
	$(BIN)/python tests/large_jobs.py --out results/large-jobs
	$(BIN)/python tests/full_node.py --out results/large-jobs
	LARGE_JOBS_REPORT=results/large-jobs $(BIN)/python -m pytest -q tests/cluster/test_64_ranks.py

mutants: $(STAMP)
	$(BIN)/python tests/mutants.py --seed $(SEED) --out results/mutants

outside-suites: $(OUTSIDE)/.installed
	$(OUTSIDE)/bin/python tests/outside_suites.py --ranks 2 3

random-calls: $(STAMP)
	$(BIN)/python tests/random_calls.py --seconds 60 --seed $(SEED) --out results/random-calls

crash-report: $(STAMP)
	$(HPCDIST) bench crash --trials 300 --each-setting 6 --seed 0

TRIALS ?= 30
.PHONY: host-trials
host-trials: $(STAMP)
	$(call debian,tc slurmctld slurmd munged,iproute2 $(SLURM))
	PYTHONPATH=tests $(BIN)/python tests/slurm/host_trials.py --trials $(TRIALS) --out results/restarts

.PHONY: cluster-trials
cluster-trials: $(STAMP)
	$(call debian,tc slurmctld slurmd munged,iproute2 $(SLURM))
	PYTHONPATH=tests $(BIN)/python tests/slurm/cluster_trials.py --trials $(TRIALS) --out results/restarts

.PHONY: slow-host-trials
slow-host-trials: $(STAMP)
	$(call debian,tc slurmctld slurmd munged,iproute2 $(SLURM))
	PYTHONPATH=tests $(BIN)/python tests/slurm/slow_host_trials.py --trials $(TRIALS) --out results/slow-hosts

replica-trials: $(STAMP)
	$(BIN)/python tests/replica_trials.py --servers 10000 --threads 1000 --processes 100 --seed $(SEED) --out results/replicas

fault-report: $(STAMP)
	$(HPCDIST) bench faults
	$(HPCDIST) bench crash --trials 1 --each-setting 50 --only shadow

worker-trials: $(STAMP)
	$(BIN)/python tests/worker_trials.py --runs 62 --seed $(SEED) --out results/asynchrony

island-kills: $(STAMP)
	$(HPCDIST) bench controller --only kills --kills 100

# --- Benchmarks ---

# Each library to compare with gets its own environment. The report names any that cannot be installed.
PEER_openmpi := openmpi
PEER_mpich   := mpich
PEER_impi    := impi-rt
PEER_ray     := ray
PEER_dask    := distributed
PEER_monarch := torchmonarch
BENCH_PEERS  := $(foreach peer,openmpi mpich impi,$(BENCH)/$(peer)/.installed)
CLIENT_PEERS := $(foreach peer,ray dask monarch,$(BENCH)/$(peer)/.installed)

$(BENCH_PEERS): $(BENCH)/%/.installed: $(PROJECT)
	$(compiler)
	mkdir -p $(BENCH)
	{ $(PYTHON) -m venv $(BENCH)/$* && \
	  $(BENCH)/$*/bin/python $(PIP) $(PEER_$*) && \
	  $(BENCH)/$*/bin/python $(PIP) --editable .; } > $(BENCH)/$*.log 2>&1 || \
	    { rm -rf $(BENCH)/$*; cat $(BENCH)/$*.log; exit 1; }
	touch $@

$(CLIENT_PEERS): $(BENCH)/%/.installed:
	$(PYTHON) -m venv $(BENCH)/$*
	$(BENCH)/$*/bin/python $(PIP) $(PEER_$*)
	touch $@

.PHONY: bench bench-peers bench-accuracy bench-dropin bench-backend bench-overlap bench-algorithms bench-gpu bench-controller bench-checkpoints
bench-peers: $(BENCH_PEERS) $(TORCH)/.installed

# BENCH_SECONDS is the approximate time for all measurements, on an otherwise idle machine.
BENCH_SECONDS ?=
bench: $(STAMP)
	$(call debian,tc,iproute2)
	-$(MAKE) --keep-going --jobs=1 bench-peers
	missed=0; $(HPCDIST) bench all --environments $(BENCH) --torch $(TORCH)/bin/python \
	    $(if $(BENCH_SECONDS),--seconds $(BENCH_SECONDS)) || missed=1; \
	    $(MAKE) --keep-going --jobs=1 bench-overlap bench-algorithms || missed=1; exit $$missed

PAIRS ?= 4
bench-dropin: $(OUTSIDE)/.installed
	$(OUTSIDE)/bin/python -m hpcdist.bench.dropin_programs --pairs $(PAIRS) --out results/dropin/programs.md

bench-backend: $(STAMP) $(TORCH)/.installed
	$(call debian,tc,iproute2)
	$(TORCH)/bin/python $(PIP) transformers
	$(HPCDIST) bench backend --torch $(TORCH)/bin/python
	$(HPCDIST) bench backend --torch $(TORCH)/bin/python --only trainer --hosts 2 --rounds 3 --out results/trainer

bench-accuracy: $(STAMP) $(FASHION)
	$(HPCDIST) bench training --data $(FASHION) --only recipe --out results/training/recipe
	$(HPCDIST) bench training --data $(FASHION) --epochs 2 --seeds 3
	$(HPCDIST) bench asynchrony --data $(FASHION) --here --cases alone --epochs 2 --seeds 3 --seconds 25

bench-overlap: $(STAMP)
	$(call debian,tc,iproute2)
	$(HPCDIST) bench overlap --ranks 2 --hosts 2,4 --rate 200mbit

# Every algorithm on host counts that are mostly not powers of two, and on two racks.
ON_HOSTS = $(HPCDIST) bench algorithms --environments $(BENCH) --ranks 0 --rates 200mbit \
    --sizes 1KiB,64KiB,1MiB,4MiB,16MiB --rounds 5 --seconds 180
bench-algorithms: $(STAMP) $(BENCH)/openmpi/.installed
	$(call debian,tc,iproute2)
	missed=0; $(ON_HOSTS) --hosts 3,5,6,7,8,12 || missed=1; \
	    $(ON_HOSTS) --hosts 12 --racks 2 --rack-rate 100mbit || missed=1; exit $$missed

# Needs a GPU and CuPy (pip install '.[cuda]'). GPU is the name of the report.
GPU ?= report
bench-gpu: $(STAMP)
	$(HPCDIST) bench gpu --out results/gpu/$(GPU)

bench-controller: $(STAMP) $(CLIENT_PEERS)
	$(call debian,tc,iproute2)
	$(HPCDIST) bench controller --environments $(BENCH)

SCRATCH ?= .
bench-checkpoints: $(STAMP) $(TORCH)/.installed
	$(HPCDIST) bench checkpoints --torch $(TORCH)/bin/python --scratch $(SCRATCH)
	$(HPCDIST) bench overhead --ranks 4 --scratch $(SCRATCH)

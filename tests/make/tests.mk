# The test suites, each with the longer form that is part of `make soak`.

# tests/mpi runs on 3 ranks. On the other SIZES, only the tests that declare that number of ranks run.
# MATRIX=full runs every combination on every size. TESTS replaces a target's own pytest arguments.
# SAMPLE selects a sixth of the sampled tests: 1 to 6, or all.
SAMPLE       ?= 1
MATRIX       ?=
TESTS        ?=
SIZES        ?= 1 2 3 4 $(if $(filter full,$(MATRIX)),5 7 8)
WHOLE_ON     := $(if $(filter full,$(MATRIX)),$(SIZES),3)
MARKS        ?= $(if $(TESTS)$(filter full,$(MATRIX)),,-m "not long and not soak")
MPI_SECONDS  ?= 1800
LOCAL        := tests/jobs tests/compat tests/unit
export HPCDIST_TEST_MATRIX := $(MATRIX)
export HPCDIST_TEST_SAMPLE := $(SAMPLE)
export HPCDIST_TEST_SEED = $(SEED)

on_ranks = HPCDIST_TEST_MATRIX=$$(echo " $(WHOLE_ON) " | grep -q " $$n " && echo $(MATRIX) || echo declared) \
    timeout -k 10 $(MPI_SECONDS) $(HPCDIST) run -n $$n -- python -m pytest -q --durations=8 --color=no -p no:cacheprovider \
    --with-mpi $(MARKS) $(or $(TESTS),$(1))

# Three workers for two cores, because many tests wait for jobs that they have started. At most 8, for login nodes.
WORKERS ?= $(shell cores=$$(unset OMP_NUM_THREADS; nproc); echo $$((cores > 5 ? 8 : cores * 3 / 2)))
in_parallel = $(BIN)/python -m pytest -q --durations=15 --numprocesses $(or $(2),$(WORKERS)) --dist worksteal \
    $(or $(TESTS),$(1))

.PHONY: compiled-code test-local test-unit test-jobs test-mpi test-cupy test-cuda-aware cupy-soak test-long test-soak test-full test-gpu \
        test-cluster test-slurm test-mpio test-mpich test-torch torch-soak test-torch-cuda torch-cuda-soak test-native native-soak
compiled-code: $(STAMP)
	$(HPCDIST) precompile

# Without a path, pytest takes the list in tests/support/main_job.py.
.PHONY: test-main test-main-study early-emulation test-main-gpu test-first-gpu-commands
ALONE := test_the_study_prints_what_the_readme_shows
test-main: MARKS := -m main
test-main: $(STAMP)
	$(call in_parallel,$(MARKS) -k "not $(ALONE)")
	n=3; $(call on_ranks,)
	n=6; $(call on_ranks,tests/mpi/test_explicit.py tests/mpi/test_pipelined_blocks.py)

# A study adds long rounds on a busy machine, so not even an installation runs concurrently with it.
test-main-study: $(STAMP)
	$(BIN)/python -m pytest -q -m main -k $(ALONE) tests/jobs/test_pages.py

# Install the emulation while test-main runs. If that fails, test-main-gpu repeats it and shows the error.
early-emulation: $(STAMP)
	@command -v nvidia-smi >/dev/null || ! command -v g++ >/dev/null || nice $(MAKE) $(CUPY)/.emulated >/dev/null 2>&1 || true

test-main-gpu: $(STAMP)
	@if $(has_gpu); then $(MAKE) --no-print-directory test-first-gpu-commands GPU_BIN=$(BIN); \
	elif { command -v g++ >/dev/null || [ "$$(id -u)" = 0 ]; } && $(MAKE) --no-print-directory --silent $(CUPY)/.emulated; then \
	    $(MAKE) --no-print-directory test-first-gpu-commands GPU_BIN=$(CUPY)/bin; \
	else echo "== SKIPPING the tests on GPU arrays: the emulation of CUDA cannot be installed. It needs g++."; fi

test-first-gpu-commands:
	$(GPU_BIN)/$(GPU_TESTS) --numprocesses 2 tests/gpu/test_first_commands.py

test-local: $(STAMP)
	$(call in_parallel,$(MARKS) $(LOCAL))

test-unit: $(STAMP)
	$(call in_parallel,tests/unit)

test-jobs: $(STAMP)
	$(call in_parallel,tests/jobs)

test-mpi: $(STAMP)
	set -e; for n in $(SIZES); do echo "== tests/mpi on $$n ranks"; $(call on_ranks,tests/mpi); done

test-long: compiled-code
	$(MAKE) --no-print-directory test-local test-mpi MARKS='-m "not main and not soak"' SIZES=3
	$(MAKE) --no-print-directory test-mpi SIZES='1 2'
	$(MAKE) --no-print-directory test-mpi MARKS='-m "not soak"' SIZES='4 7'

test-soak: export HPCDIST_MPICH_VENV := $(abspath $(MPICH))
test-soak: export HPCDIST_TORCH_VENV := $(abspath $(TORCH))
test-soak: export HPCDIST_APPTAINER := $(abspath $(BUILDS))/apptainer
test-soak: $(STAMP) $(MPICH)/.installed $(TORCH)/.installed $(BUILDS)/apptainer/.installed $(FASHION)
	$(call debian,mpirun.openmpi,openmpi-bin)
	$(BIN)/python $(PIP) --no-compile --editable '.[test-jupyter]'
	$(MAKE) --no-print-directory test-local test-mpi MARKS='-m soak' SIZES=3 MPI_SECONDS=3600
	$(MAKE) --no-print-directory test-mpi MARKS= SIZES='1 2 4 5 6 7 8 9' MPI_SECONDS=3600
	$(MAKE) --no-print-directory test-cluster TESTS='-m soak tests/hosts/cluster --ignore tests/hosts/cluster/test_64_ranks.py'
	$(MAKE) --no-print-directory test-slurm TESTS='-m soak tests/hosts/slurm'
	$(MAKE) --no-print-directory test-slurm TESTS=tests/hosts/slurm WITH_SLURM=

# These run in one process, because the tests share their object files.
test-native: $(STAMP)
	$(BIN)/python -m pytest -q --durations=5 $(or $(TESTS),-m "not soak" tests/builds/native)

native-soak: $(STAMP)
	$(call debian,aarch64-linux-gnu-gcc /usr/aarch64-linux-gnu/include/stdio.h qemu-aarch64,\
	    gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user)
	$(MAKE) --no-print-directory test-native TESTS='-m soak tests/builds/native'

test-full: $(STAMP)
	$(MAKE) --no-print-directory compiled-code test-local test-mpi MATRIX=full

# $(call emulated,RANKS,MARKS,MODES,FOLDER): run GPU tests with device memory that crashes MPI (0) or that it can read (1).
WITHOUT_TORCH := tests/gpu --ignore tests/gpu/pytorch
GPU_TESTS = python -m pytest -q --durations=5 --color=no -p no:cacheprovider
emulated = for aware in $(3); do echo "== tests/gpu on $(1) ranks, EMULATED_CUDA_AWARE_MPI=$$aware"; \
    EMULATED_CUDA_AWARE_MPI=$$aware EMULATION_SEED=$(SEED) timeout -k 10 7200 $(CUPY)/bin/hpcdist run -n $(1) -- \
    $(GPU_TESTS) --with-mpi -m "$(2)" $(or $(TESTS),$(4),$(WITHOUT_TORCH)); done

# In sample 3, all ranks share one GPU.
test-cupy: export EMULATED_GPUS ?= $(if $(filter 3,$(SAMPLE)),1,4)
test-cupy: $(CUPY)/.emulated
	set -e; $(call emulated,2,gpu_sample,0)
	$(if $(TESTS),,$(CUPY)/bin/$(GPU_TESTS) --numprocesses 2 -k "test_sgd_examples or stale_ucx or gpu_programs" \
	    tests/gpu/test_sgd_examples.py tests/gpu/test_stale_ucx_cache.py tests/jobs/test_pages.py)
	$(if $(TESTS),,set -e; export HPCDIST_TEST_MATRIX=declared; $(call emulated,6,gpu_sample,0); $(call emulated,7,gpu_sample,0 1))

# With AWARE_PML=ob1, Open MPI's own CUDA support moves the data. With ucx, UCX's does.
# As in docs/gpu.md, conda's UCX runs without its two caches: it has no hooks without CUDA 13's runtime.
AWARE_PML   ?= ob1
AWARE_SIZES ?= 2
AWARE_MARKS ?= gpu_sample
AWARE_MPI = MPI4PY_LIBMPI=$(abspath $(AWARE))/lib/libmpi.so.40 LD_LIBRARY_PATH=$(abspath $(CUPY))/cuda-emulation \
    OMPI_MCA_opal_cuda_support=true OMPI_MCA_pml=$(AWARE_PML) OMPI_MCA_btl=self,smcuda,sm,tcp OMPI_MCA_coll=^ucc \
    OMPI_MCA_opal_common_ucx_tls=any OMPI_MCA_opal_common_ucx_devices=any \
    OMPI_MCA_osc=^ucx UCX_MEMTYPE_CACHE=n UCX_RCACHE_ENABLE=n EMULATION_SEED=$(SEED)
test-cuda-aware: $(CUPY)/.emulated $(AWARE)/.installed
	set -e; for n in $(AWARE_SIZES); do echo "== tests/gpu on $$n ranks, with a CUDA-aware MPI"; \
	    $(AWARE_MPI) timeout -k 10 7200 $(CUPY)/bin/hpcdist run -n $$n -- \
	    $(GPU_TESTS) --with-mpi -m "$(AWARE_MARKS)" $(or $(TESTS),$(WITHOUT_TORCH)); done

# The main GPU tests on CuPy 13 and NVRTC 12: under an ordinary MPI, and then with UCX 1.17 moving the data.
OLD_UCX_TESTS := $(patsubst %,tests/gpu/test_%.py,thread_contexts generated_plans blocking_calls gpu_own_loop gpu_train)
.PHONY: test-cupy13
test-cupy13: $(CUPY13)/.emulated
	timeout -k 10 1800 $(CUPY13)/bin/hpcdist run -n 2 -- $(GPU_TESTS) --with-mpi -m gpu_sample $(or $(TESTS),$(WITHOUT_TORCH))
	timeout -k 10 1800 $(CUPY13)/bin/hpcdist run -n 2 --cuda-aware -- $(GPU_TESTS) --with-mpi -m gpu_sample $(or $(TESTS),$(OLD_UCX_TESTS))

test-torch-cuda: $(CUPY)/.torch
	set -e; $(call emulated,2,gpu_sample,0,tests/gpu/pytorch)

GPU_RUNS ?= 150
torch-cuda-soak: $(CUPY)/.torch $(AWARE)/.installed $(FASHION)
	$(CUPY)/bin/$(GPU_TESTS) -m "not mpi" tests/gpu/pytorch
	set -e; for n in 2 3; do $(call emulated,$$n,mpi,0,tests/gpu/pytorch); done
	$(MAKE) --no-print-directory test-cuda-aware AWARE_MARKS=mpi TESTS=tests/gpu/pytorch
	cd tests && $(abspath $(CUPY))/bin/hpcdist run -n 4 -- python -m soak.generated_runs $$(($(SEED) * $(GPU_RUNS))) $(GPU_RUNS) cuda
	HPCDIST_AWARE_MPI='$(AWARE_MPI)' $(MAKE) --no-print-directory test-slurm TESTS='-k resnet tests/hosts/slurm'

# MATRIX=paired runs only enough combinations to cover every value, and each number of ranks in one mode.
IS_PAIRED := $(filter paired,$(MATRIX))
cupy-soak: export HPCDIST_TEST_MATRIX := $(or $(MATRIX),full)
cupy-soak: $(CUPY)/.emulated $(FASHION) generated-gpu-plans generated-gpu-memory
	$(CUPY)/bin/$(GPU_TESTS) -m "not mpi" $(WITHOUT_TORCH)
	set -e; for n in 1 2 3 4; do $(call emulated,$$n,mpi,$(if $(IS_PAIRED),$$((1 - n % 2)),0 1)); done
	set -e; export HPCDIST_TEST_MATRIX=declared; for n in 5 6 7 8; do $(call emulated,$$n,mpi,0 1); done
	$(MAKE) --no-print-directory test-cuda-aware AWARE_SIZES='$(if $(IS_PAIRED),3,1 2 3 4)' AWARE_MARKS=mpi \
	    TESTS='tests/gpu/test_aware_library.py tests/gpu/test_mpi_baseline.py tests/gpu/test_blocking_calls.py tests/gpu/test_gpu_own_loop.py tests/gpu/test_gpu_train.py tests/gpu/test_model_parallel.py'
	$(MAKE) --no-print-directory test-cuda-aware AWARE_PML=ucx
	$(call debian,tc,iproute2)
	HPCDIST_AWARE_MPI='$(AWARE_MPI)' $(CUPY)/bin/$(GPU_TESTS) tests/hosts/cluster/test_gpu_hosts.py
	HPCDIST_AWARE_MPI='$(AWARE_MPI)' $(MAKE) --no-print-directory test-slurm TESTS='-k cuda_aware tests/hosts/slurm'

# Both interpreters of device graphs against the recorded bits of a release, under three MPI libraries.
GENERATED_PLANS := tests/gpu/test_generated_plans.py
.PHONY: generated-gpu-plans
generated-gpu-plans: $(CUPY)/.emulated $(MPICH)/.installed
	set -e; for n in 2 3 4 5 6 7; do $(call emulated,$$n,mpi,0,$(GENERATED_PLANS)); done
	set -e; for pml in ob1 ucx; do $(MAKE) --no-print-directory test-cuda-aware AWARE_PML=$$pml AWARE_SIZES='2 3 4 5 6 7' \
	    AWARE_MARKS=mpi TESTS=$(GENERATED_PLANS); done
	set -e; for n in 2 3 4 5 6 7; do for aware in 0 1; do echo "== $(GENERATED_PLANS) on $$n ranks of MPICH"; \
	    EMULATED_CUDA_AWARE_MPI=$$aware MPI4PY_LIBMPI=$(abspath $(MPICH))/lib/libmpi.so.12 timeout -k 10 7200 \
	    $(MPICH)/bin/mpiexec -n $$n $(CUPY)/bin/$(GPU_TESTS) --with-mpi $(GENERATED_PLANS); done; done

# Long programs that create, run and free plans, calls and explicit code, under both CUDA-aware MPI libraries.
GENERATED_MEMORY := tests/gpu/test_kept_blocks.py
.PHONY: generated-gpu-memory
generated-gpu-memory: export GENERATED_MEMORY_SEEDS = $(SEED)1 $(SEED)2 $(SEED)3
generated-gpu-memory: $(CUPY)/.emulated
	set -e; for n in 2 3 4; do timeout -k 10 7200 $(CUPY)/bin/hpcdist run -n $$n --cuda-aware -- \
	    $(GPU_TESTS) --with-mpi $(GENERATED_MEMORY); done
	set -e; for pml in ob1 ucx; do $(MAKE) --no-print-directory test-cuda-aware AWARE_PML=$$pml AWARE_SIZES='2 3' \
	    AWARE_MARKS=mpi TESTS=$(GENERATED_MEMORY); done

test-gpu: $(STAMP)
	$(BIN)/python -m pytest -q tests/gpu
	set -e; for n in $(SIZES); do echo "== tests/gpu on $$n ranks"; \
	    timeout -k 10 1800 $(HPCDIST) run -n $$n -- python -m pytest -q --color=no -p no:cacheprovider --with-mpi -m mpi tests/gpu; done

# Without the rights or the tools to create virtual hosts, these tests are skipped with the reason.
test-cluster: $(STAMP)
	$(call debian,tc sshfs socat /usr/lib/openssh/sftp-server,iproute2 sshfs socat openssh-sftp-server)
	$(call in_parallel,-m "not soak" tests/hosts/cluster,2)

.PHONY: test-storage storage-soak
test-storage: $(STAMP) file-systems
	$(BIN)/python -m pytest -q --durations=5 $(or $(TESTS),-m "not soak" tests/hosts/storage)

storage-soak: $(STAMP) file-systems
	$(call debian,mkfs.ext4 mkfs.xfs,e2fsprogs xfsprogs)
	$(call in_parallel,-m soak tests/hosts/storage)

test-slurm: export HPCDIST_MPICH_VENV := $(abspath $(MPICH))
test-slurm: $(STAMP) $(CUPY)/.emulated $(MPICH)/.installed slurm
	HPCDIST_CUPY_VENV=$(abspath $(CUPY)) $(WITH_SLURM) $(call in_parallel,-m "not soak" tests/hosts/slurm)

# CI takes one stop under Intel MPI, and `make stops-soak` all of them.
.PHONY: test-intel-mpi stops-soak
test-intel-mpi: $(INTEL:%=%/.installed)
	HPCDIST_INTEL_VENV=$(abspath $(INTEL)) $(MAKE) --no-print-directory test-slurm WORKERS=1 \
	    TESTS='-k "Intel and srun and trainer" tests/hosts/slurm/test_stops.py'

stops-soak: $(INTEL:%=%/.installed)
	HPCDIST_INTEL_VENV=$(abspath $(INTEL)) $(MAKE) --no-print-directory test-slurm WORKERS=2 \
	    TESTS='$(or $(TESTS),tests/hosts/slurm/test_stops.py)'

test-mpio: $(MPIO)/.installed $(STAMP)
	HPCDIST_SERIAL_PYTHON=$(abspath $(BIN)/python) $(MPIO)/bin/python -m pytest -q $(or $(TESTS),tests/builds/parallel_hdf5)

# Only one sample of CI runs this suite, so its cases are not sampled again.
test-mpich: export HPCDIST_TEST_SAMPLE := all
test-mpich: $(MPICH)/.installed
	$(MPICH)/bin/python -m pytest -q $(or $(TESTS),$(MARKS) tests/jobs/crash/test_lost_ranks.py)
	$(if $(TESTS),,$(MPICH)/bin/python -m pytest -q tests/jobs/test_generated_programs.py \
	    tests/jobs/test_screens.py::test_ctrl_c_saves_although_it_has_ended_the_reader_of_the_output)

# The host part of `make test`, data workers and --restarts, in the environment that docs/gpu.md describes.
IN_CONDA = PATH="$(abspath $(FORGE))/bin:$$PATH" OMPI_MCA_opal_cuda_support=true \
    $(MAKE) --no-print-directory BIN=$(FORGE)/bin SAMPLE=all
.PHONY: test-conda
test-conda: $(FORGE)/.installed
	$(IN_CONDA) test-main
	$(IN_CONDA) test-main-study
	$(IN_CONDA) test-local TESTS='-m "not soak" tests/unit/data/test_handover.py tests/jobs/test_restarts.py'
	$(IN_CONDA) test-mpi SIZES=3 TESTS='-m "not soak" tests/mpi/test_train_loading.py'

TORCH_SIZES ?= 2
TORCH_NODES ?= 2
WITHOUT_MPI ?= tests/pytorch/mpi/test_backend_calls.py
# With `python -m pytest`, the folder kernels/ would hide the package of that name that Transformers imports.
test-torch: $(TORCH)/.installed
	set -e; for n in $(TORCH_SIZES); do echo "== tests/pytorch/mpi on $$n ranks"; \
	    timeout -k 10 $(MPI_SECONDS) $(TORCH)/bin/hpcdist run -n $$n -- pytest -q --color=no -p no:cacheprovider \
	    --with-mpi $(MARKS) tests/pytorch/mpi; done
	set -e; for size in $(TORCH_NODES); do echo "== tests/pytorch/mpi as without MPI, on nodes of $$size ranks"; \
	    HPCDIST_TEST_NODE_SIZE=$$size timeout -k 10 $(MPI_SECONDS) $(TORCH)/bin/hpcdist run -n 3 -- python -m pytest -q --color=no \
	    -p no:cacheprovider --with-mpi $(MARKS) $(WITHOUT_MPI); done
	$(TORCH)/bin/pytest -q --durations=5 --numprocesses 2 $(MARKS) tests/pytorch/jobs
	$(TORCH)/bin/python -m pytest -q --durations=5 --numprocesses 2 --dist worksteal -k "torch_programs or their_own_checks" \
	    tests/jobs/test_pages.py tests/compat/test_released_programs.py
	$(TORCH)/bin/python -m pytest -q tests/unit/checkpoint/test_checkpoint_export.py tests/unit/checkpoint/test_export_companion.py
	$(TORCH)/bin/python -m pytest -q -k "change_of_a_tensor or containers_of_pytorch" \
	    tests/unit/controller/test_definitions.py tests/unit/data/test_sample_seeds.py

# More rank counts, the compiler, PyTorch's own suite, Fashion-MNIST, and a Hugging Face model, which is downloaded.
torch-soak: $(TORCH)/.installed $(FASHION)
	$(TORCH)/bin/python $(PIP) --no-compile transformers accelerate lightning deepspeed peft jax
	$(MAKE) --no-print-directory test-torch TORCH_SIZES="1 3 4" TORCH_NODES="1 2 3" MARKS= MPI_SECONDS=3600 \
	    WITHOUT_MPI="$(wildcard tests/pytorch/mpi/test_backend_*.py) tests/pytorch/mpi/test_compression_hook.py"
	timeout -k 10 900 $(TORCH)/bin/hpcdist run -n 2 -- python -m pytest -q --color=no -p no:cacheprovider --with-mpi \
	    -m soak tests/mpi/test_train_data_outage.py tests/mpi/test_run.py

.PHONY: test-builds builds-soak
test-builds builds-soak: export HPCDIST_BUILD_TOOLS := $(abspath $(BUILDS))
test-builds: $(STAMP) $(BUILDS)/newest/.installed clang
	$(BIN)/python -m pytest -q -m "not soak" tests/builds/wheels

SOAK_TOOLS := newest oldest $(if $(filter x86_64,$(shell uname -m)),icx)
# The oldest mpi4py has no wheel, so it needs the headers of an MPI.
builds-soak: $(STAMP) $(FASHION) $(SOAK_TOOLS:%=$(BUILDS)/%/.installed)
	$(call debian,mpicc.openmpi,libopenmpi-dev)
	$(BIN)/python -m pytest -q --durations=10 $(or $(TESTS),-m soak tests/builds/wheels)

.PHONY: test-site-stack site-stack-soak
test-site-stack site-stack-soak: export HPCDIST_BUILD_TOOLS := $(abspath $(BUILDS))
test-site-stack: $(STAMP) $(BUILDS)/site/.installed
	$(BIN)/python -m pytest -q --durations=5 -m "not soak" tests/builds/site_stack

site-stack-soak: export HPCDIST_CUDA_PINS := $(filter nvidia-%,$(CUPY_PINS))
site-stack-soak: $(STAMP) $(BUILDS)/site/.installed $(BUILDS)/site-backend/.installed $(BUILDS)/oldest/.installed
	$(call debian,g++ nm,g++ binutils)
	$(BIN)/python -m pytest -q --durations=5 $(or $(TESTS),-m soak tests/builds/site_stack)

# Only this environment can import every test module.
.PHONY: check-targets
check-targets: $(CUPY)/.torch
	PYTHONPATH=$(CURDIR):$(CURDIR)/tests $(CUPY)/bin/python -m support.check_targets

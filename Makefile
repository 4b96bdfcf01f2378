# `make demo` and `make test` do all set-up on a fresh machine. `make help` lists the targets.

# h5py has no wheel for Python 3.15, so 3.14 replaces such a python3 if it is installed.
lacks_h5py_wheel = $(1) -c 'import sys; sys.exit(sys.version_info < (3, 15))'
ifndef PYTHON
PYTHON := $(shell { $(call lacks_h5py_wheel,python3) && python3.14 -c ''; } 2>/dev/null && echo python3.14 || echo python3)
endif
VENV ?= .venv
MPI  ?= openmpi

BIN     := $(VENV)/bin
HPCDIST := $(BIN)/hpcdist
STAMP   := $(VENV)/.installed-$(MPI)
PIP     := -m pip install --quiet --disable-pip-version-check

# Tests start thousands of processes, and each would otherwise compile all sources again.
unexport PYTHONDONTWRITEBYTECODE

define HELP
  make demo     install into $(VENV), then sweep the three algorithms, train and resume on 6 ranks
  make demo-gpu the same on CuPy arrays, with this machine's GPUs or an emulation
  make test     test the three algorithms, their sweep, SGD, checkpoints and the job scripts
  make checks   formatting, lint, types, import layers, C and CUDA compilation, the manual
  make docs     build the manual and the API reference into site/
  make dist     build a wheel and a source distribution, with the manual, into dist/
  make clean    remove everything that the other targets made
Variables: VENV=dir, PYTHON=python3.12, MPI=openmpi|mpich|none (use the cluster's MPI), WORKERS=test processes
docs/development.md lists the other test suites and the long runs, and docs/results.md the benchmarks.
endef

.PHONY: help test checks docs clean
help:
	$(info $(HELP))
	@true

include tests/make/environments.mk
include tests/make/demo.mk tests/make/checks.mk tests/make/tests.mk tests/make/soak.mk tests/make/benchmarks.mk

test: $(STAMP)
	@set -e; for part in missing-extensions 'test-main early-emulation' test-main-study test-main-gpu; do begun=$$(date +%s); \
	    $(MAKE) --no-print-directory --jobs=2 $$part; \
	    took="$$took$$(printf '%6d s  %s' $$(($$(date +%s) - begun)) "$$part")\n"; done; printf "\n$$took"
	@echo "No test failed. docs/development.md lists the other suites."

checks: $(VENV)/.installed-lint
	$(MAKE) --no-print-directory --jobs=2 --output-sync lint check-kernels docs

docs: $(VENV)/.installed-lint
	$(BIN)/mkdocs build
	@echo "open site/index.html"

clean:
	rm -f kernels/*.so
	rm -rf $(ENVIRONMENTS) $(DEMO) site build dist *.egg-info .pytest_cache .mypy_cache .ruff_cache

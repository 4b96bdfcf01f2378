# `make demo` and `make test` do all set-up on a fresh machine. `make help` lists the targets.

PYTHON ?= python3
VENV   ?= .venv
MPI    ?= openmpi

BIN     := $(VENV)/bin
HPCDIST := $(BIN)/hpcdist
STAMP   := $(VENV)/.installed-$(MPI)
PIP     := -m pip install --quiet --disable-pip-version-check
DEMO    := demo

# Tests start thousands of processes, and each would otherwise compile all sources again.
unexport PYTHONDONTWRITEBYTECODE

define HELP
  make demo     install into $(VENV), then train, resume and tune on 4 ranks
  make test     the tests that need only one machine
  make checks   formatting, lint, types, import layers, C and CUDA compilation, the manual
  make docs     build the manual and the API reference into site/
  make dist     build a wheel and a source distribution into dist/
  make clean    remove everything that the other targets made
Variables: VENV=dir, PYTHON=python3.12, MPI=openmpi|mpich|none (use the cluster's MPI)
docs/contributing.md lists the other test suites and the long runs, and docs/results.md the benchmarks.
endef

.PHONY: help demo test checks docs clean
help:
	$(info $(HELP))
	@true

include tests/make/environments.mk
include tests/make/checks.mk tests/make/tests.mk tests/make/soak.mk tests/make/benchmarks.mk

DEMO_TRAIN := $(HPCDIST) run -n 4 -- hpcdist train --data digits --model mlp --seed 5 --lr-schedule constant \
    --algorithm binary_blocks --out $(DEMO)/train --checkpoint-every 45
EPOCH_LINES := sed -nE 's/ +[0-9:]+ elapsed.*//; /^(epoch|complete)|resumed from/p'
# $(call logged,NAME,FILTER,COMMAND): keep the command's output in the demo folder and show a part of it.
logged = @$(3) > $(DEMO)/$(1).log && $(2) $(DEMO)/$(1).log | fold -s -w 100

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

test: $(STAMP)
	@set -e; for part in compiled-code test-local test-mpi; do begun=$$(date +%s); \
	    $(MAKE) --no-print-directory $$part; \
	    took="$$took$$(printf '%6d s  %s' $$(($$(date +%s) - begun)) $$part)\n"; done; printf "\n$$took"
	@echo "All tests passed. docs/contributing.md lists the suites for GPU buffers, PyTorch and clusters."

checks: $(VENV)/.installed-lint
	$(MAKE) --no-print-directory --jobs=2 --output-sync lint check-kernels docs

docs: $(VENV)/.installed-lint
	$(BIN)/mkdocs build
	@echo "open site/index.html"

clean:
	rm -f kernels/*.so
	rm -rf $(ENVIRONMENTS) $(DEMO) site build dist *.egg-info .pytest_cache .mypy_cache .ruff_cache

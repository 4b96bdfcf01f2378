# `make demo` and `make demo-gpu`. The three algorithms all differ on 6 ranks, which is not a power of two.

DEMO       := demo
DEMO_BIN   := $(BIN)
DEVICE     :=
RUN_FLAGS  :=
DEMO_RANKS := $(DEMO_BIN)/hpcdist run -n 6 $(RUN_FLAGS) --
DEMO_RUN   := $(DEMO_RANKS) hpcdist
THREE      := ring,halving_doubling,binary_blocks
SWEPT      := $(THREE)
DEMO_TRAIN := $(DEMO_RUN) train $(DEVICE) --data digits --model mlp --seed 5 --lr-schedule constant \
    --algorithm binary_blocks --out $(DEMO)/train --checkpoint-every 45
EPOCH_LINES := sed -nE 's/ +[0-9:]+ elapsed.*//; /^(epoch|complete)|resumed from/p'
SWEEP_LINES := awk '/^. [^ ]/ { is_note = /^. (note|Out of bounds)/ } /^[^\043]/ { is_note = 0 } \
    /Fastest hpcdist algorithm/ { is_summary = 1 } /^. (slower than predicted|Out of bounds)/ { is_summary = 0 } \
    is_note || is_summary'
# $(call logged,NAME,FILTER,COMMAND): keep the command's output in the demo folder and show a part of it.
logged = @$(3) > $(DEMO)/$(1).log && $(2) $(DEMO)/$(1).log

.PHONY: demo demo-gpu demo-on-gpus demo-steps demo-explicit
demo: $(STAMP)
	@rm -rf $(DEMO) && mkdir -p $(DEMO)
	@$(MAKE) --no-print-directory demo-steps

demo-gpu:
	@set -e; if $(has_gpu); then \
	    $(MAKE) --no-print-directory demo-on-gpus DEMO=$(DEMO)/gpu; \
	else \
	    echo "== THE TIMES MEAN NOTHING."; \
	    $(MAKE) --no-print-directory --silent $(CUPY)/.emulated; \
	    $(MAKE) --no-print-directory demo-on-gpus DEMO=$(DEMO)/gpu DEMO_BIN=$(CUPY)/bin; \
	    echo "== CUDA was emulated on the CPU. THE TIMES MEAN NOTHING."; \
	fi

# A site's MPI may be CUDA-aware without the flag, or refuse it.
SEND_FROM_GPU := import hpcdist; hpcdist.select_gpu(); import cupy; from mpi4py import MPI; from hpcdist import explicit; \
    assert explicit.allreduce(MPI.COMM_WORLD, cupy.ones(1)) == 2
sends_from_gpu = $(DEMO_BIN)/hpcdist run -n 2 $(1) -- python -c '$(SEND_FROM_GPU)' > $(DEMO)/probe$(1).log 2>&1
WITH_EXPLICIT := SWEPT=$(THREE),explicit:ring,explicit:halving_doubling,explicit:binary_blocks demo-explicit
demo-on-gpus:
	@rm -rf $(DEMO) && mkdir -p $(DEMO)
	@echo "== Testing whether MPI can send GPU memory"
	@if $(call sends_from_gpu,--cuda-aware); then more="RUN_FLAGS=--cuda-aware $(WITH_EXPLICIT)"; \
	    echo "It can, with hpcdist run --cuda-aware"; \
	elif $(call sends_from_gpu,); then more="$(WITH_EXPLICIT)"; echo "It can"; \
	else head -n 20 $(DEMO)/probe--cuda-aware.log; echo "== It cannot, so the explicit code is left out"; fi; \
	$(MAKE) --no-print-directory DEVICE='--device cuda' $$more demo-steps

EXPLICIT_SGD := $(DEMO_RANKS) python jobscripts/sgd_explicit.py $(DEMO)/rings.h5 --gpu --algorithm binary_blocks \
    --checkpoints $(DEMO)/explicit
demo-explicit:
	@$(DEMO_BIN)/python jobscripts/make_data.py $(DEMO)/rings.h5 >/dev/null
	@echo "== Training jobscripts/sgd_explicit.py, which passes CuPy arrays to comm.Sendrecv, on 6 ranks for 1 epoch"
	$(call logged,explicit,cat,$(EXPLICIT_SGD) --epochs 1)
	@echo "== Resuming it from its HDF5 checkpoint, up to 2 epochs"
	$(call logged,explicit-resume,cat,$(EXPLICIT_SGD) --epochs 2)

demo-steps:
	@echo "== Binary blocks on 6 ranks (0->1 c3+: rank 0 sends chunk 3, rank 1 adds it)"
	$(call logged,show,head -n 7,$(DEMO_BIN)/hpcdist show binary_blocks -n 6 --figure $(DEMO)/binary_blocks.png)
	@echo "== Checking and timing the three algorithms beside MPI, on 6 ranks of this machine"
	$(call logged,sweep,$(SWEEP_LINES),$(DEMO_RUN) sweep $(DEVICE) --algorithms $(SWEPT) \
	    --min-bytes 1KiB --max-bytes 4MiB --step-factor 16 --format wide --json $(DEMO)/sweep.json \
	    --csv $(DEMO)/sweep.csv --figure $(DEMO)/sweep)
	@echo "== Training an MLP on handwritten digits with binary blocks, for 3 epochs"
	$(call logged,train,$(EPOCH_LINES),$(DEMO_TRAIN) --epochs 3)
	@echo "== Resuming from the HDF5 checkpoint, up to 6 epochs"
	$(call logged,resume,$(EPOCH_LINES),HPCDIST_TIMELINE=$(DEMO)/timeline $(DEMO_TRAIN) --epochs 6 --resume auto)
	@echo "== The measured timeline of that training"
	$(call logged,timeline,cat,$(DEMO_BIN)/hpcdist timeline $(DEMO)/timeline)
	@echo "== Files"
	@echo "$(DEMO)/binary_blocks.png   the algorithm, drawn"
	@echo "$(DEMO)/sweep.png           bandwidth by size; the numbers are in sweep.json and sweep.csv"
	@echo "$(DEMO)/train/              training.png, log.csv, summary.json and the HDF5 checkpoints"
	@echo "$(DEMO)/timeline/           timeline.png, and timeline.json for Perfetto"
	@echo "$(DEMO)/*.log               the full output of each step"
	@$(DEMO_BIN)/python -c "import json; s = json.load(open('$(DEMO)/train/summary.json')); \
	print(f\"== Result: test accuracy {s['test_accuracy']:.1%} after {s['steps']} steps on \
	{s['execution']['ranks']} ranks, resumed from step {s['resumed_from']}\")"

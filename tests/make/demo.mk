# `make demo` and `make demo-gpu`. The three algorithms all differ on 6 ranks, which is not a power of two.

DEMO       := demo
DEMO_BIN   := $(BIN)
DEVICE     :=
DEMO_RUN   := $(DEMO_BIN)/hpcdist run -n 6 -- hpcdist
DEMO_TRAIN := $(DEMO_RUN) train $(DEVICE) --data digits --model mlp --seed 5 --lr-schedule constant \
    --algorithm binary_blocks --out $(DEMO)/train --checkpoint-every 45
EPOCH_LINES := sed -nE 's/ +[0-9:]+ elapsed.*//; /^(epoch|complete)|resumed from/p'
SWEEP_LINES := sed -nE '/^. (note|Out of bounds)/p; /Fastest hpcdist algorithm/,$$p'
# $(call logged,NAME,FILTER,COMMAND): keep the command's output in the demo folder and show a part of it.
logged = @$(3) > $(DEMO)/$(1).log && $(2) $(DEMO)/$(1).log

.PHONY: demo demo-gpu demo-steps
demo: $(STAMP)
	@$(MAKE) --no-print-directory demo-steps

EMULATED_NOTE := == This machine has no GPU, so CUDA is emulated on the CPU. THE TIMES MEAN NOTHING.
ON_GPUS := DEMO=$(DEMO)/gpu DEVICE='--device cuda'
demo-gpu:
	@set -e; if nvidia-smi -L 2>/dev/null | grep -q '^GPU'; then \
	    $(MAKE) --no-print-directory $(VENV)/.installed-cuda; \
	    $(MAKE) --no-print-directory demo-steps $(ON_GPUS); \
	else \
	    echo "$(EMULATED_NOTE)"; \
	    $(MAKE) --no-print-directory --silent $(CUPY)/.emulated; \
	    $(MAKE) --no-print-directory demo-steps $(ON_GPUS) DEMO_BIN=$(CUPY)/bin; \
	    echo "$(EMULATED_NOTE)"; \
	fi

demo-steps:
	@rm -rf $(DEMO) && mkdir -p $(DEMO)
	@echo "== Binary blocks on 6 ranks (0->1 c3+: rank 0 sends chunk 3, rank 1 adds it)"
	$(call logged,show,head -n 7,$(DEMO_BIN)/hpcdist show binary_blocks -n 6 --figure $(DEMO)/binary_blocks.png)
	@echo "== Checking and timing plans of the three algorithms beside MPI, on 6 ranks of this machine"
	$(call logged,sweep,$(SWEEP_LINES),$(DEMO_RUN) sweep $(DEVICE) --algorithms ring$(comma)halving_doubling$(comma)binary_blocks \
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

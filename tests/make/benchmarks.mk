# Benchmarks and figures. They write to results/.

# Each library to compare with gets its own environment. The report names any that cannot be installed.
PEER_openmpi := openmpi
PEER_mpich   := mpich
PEER_impi    := impi-rt
BENCH_PEERS  := $(foreach peer,openmpi mpich impi,$(BENCH)/$(peer)/.installed)

$(BENCH_PEERS): $(BENCH)/%/.installed: $(PROJECT)
	$(compiler)
	mkdir -p $(BENCH)
	{ $(PYTHON) -m venv $(BENCH)/$* && \
	  $(BENCH)/$*/bin/python $(PIP) $(PEER_$*) && \
	  $(BENCH)/$*/bin/python $(PIP) --editable .; } > $(BENCH)/$*.log 2>&1 || \
	    { rm -rf $(BENCH)/$*; cat $(BENCH)/$*.log; exit 1; }
	touch $@

.PHONY: bench bench-peers bench-dropin bench-backend bench-overlap bench-gpu
bench-peers: $(BENCH_PEERS) $(TORCH)/.installed

# The main figures of docs/results.md. Everything is installed first, so that the measurements have the machine to themselves.
HEADLINE := bench-calls bench-algorithms bench-library bench-own-loop bench-step bench-checkpoints
.PHONY: bench-headline $(HEADLINE) traffic-control
bench-headline: $(STAMP) bench-peers $(TORCH)/.transformers $(FASHION) traffic-control
	$(MAKE) --no-print-directory --keep-going --jobs=1 $(HEADLINE)

traffic-control:
	$(call debian,tc,iproute2)

$(TORCH)/.transformers: $(TORCH)/.installed
	$(TORCH)/bin/python $(PIP) transformers
	touch $@

BENCH_CALLS = $(HPCDIST) bench calls --environments $(BENCH) --torch $(TORCH)/bin/python
bench-calls: $(STAMP) bench-peers traffic-control
	$(BENCH_CALLS) --hosts 0 --seconds 60
	$(BENCH_CALLS) --ranks 0 --hosts 6 --rounds 5 --seconds 100

# Under the default scheduling policy, Gloo loses milliseconds per call. All processes of a job inherit the policy.
.PHONY: bench-calls-batch bench-backend-batch bench-forced bench-partners bench-compiled bench-overlap-libnbc
bench-calls-batch: $(STAMP) bench-peers traffic-control
	chrt -b 0 $(BENCH_CALLS) --ranks 0 --hosts 6 --sizes 64,4KiB,64KiB --rounds 5 --seconds 60 --out results/bench/batch

bench-forced: $(STAMP) $(BENCH_PEERS)
	$(SOAK) soak.forced_speed $(BENCH) results/bench/forced.md

bench-algorithms: $(STAMP) traffic-control
	$(HPCDIST) bench algorithms

bench-own-loop: $(STAMP) build/fashion.h5
	mkdir -p results/own-loop
	OMP_NUM_THREADS=1 PYTHONPATH=tests $(HPCDIST) run -n 2 -- python -m soak.own_loop_speed build/fashion.h5 results/own-loop/step.md

.PHONY: bench-fast-links
bench-fast-links: $(STAMP)
	PYTHONPATH=tests $(HPCDIST) run -n 2 -- env HPCDIST_TOPOLOGY=node=1,nics=1 OMPI_MCA_coll_tuned_priority=100 \
	    OMPI_MCA_coll_tuned_use_dynamic_rules=1 OMPI_MCA_coll_tuned_allreduce_algorithm_segmentsize=1048576 \
	    python -m soak.fast_link_speed results/algorithms/fast-links.md

.PHONY: bench-run
bench-run: $(TORCH)/.installed
	PYTHONPATH=tests $(TORCH)/bin/hpcdist run -n 2 -- python -m soak.run_overhead results/own-loop/run.md

.PHONY: bench-llama-pipeline
bench-llama-pipeline: $(TORCH)/.transformers
	for sides in "hpcdist torch" hpcdist torch; do \
	    PYTHONPATH=jobscripts $(TORCH)/bin/hpcdist run -n 2 -- python tests/soak/pipeline_speed.py $$sides || exit; done

BENCH_STEP = $(HPCDIST) bench backend --torch $(TORCH)/bin/python --rounds 4 --out results/trainer
bench-step: $(STAMP) $(TORCH)/.transformers traffic-control
	$(BENCH_STEP) --only trainer,long-steps
	$(BENCH_STEP) --ranks 0 --hosts 2 --only training,trainer,long-steps,sharded
	PYTHONPATH=tests $(TORCH)/bin/python -m soak.training_memory --out results/trainer/memory.md

SCRATCH ?= .
bench-checkpoints: $(STAMP) $(TORCH)/.installed
	$(HPCDIST) bench checkpoints --ranks 2 --sizes 64MiB,512MiB --rounds 5 --torch $(TORCH)/bin/python --scratch $(SCRATCH)

# Both all-reduce benchmarks, one after the other.
bench:
	$(MAKE) --no-print-directory --keep-going --jobs=1 bench-calls bench-algorithms

PAIRS ?= 4
bench-dropin: $(OUTSIDE)/.installed
	PYTHONPATH=tests $(OUTSIDE)/bin/python -m soak.dropin_speed --pairs $(PAIRS) --out results/dropin/programs.md

bench-backend: $(STAMP) $(TORCH)/.transformers
	$(HPCDIST) bench backend --torch $(TORCH)/bin/python --only calls,decoding,training --rounds 5

# Each rank is pinned to the CPU with its number.
bench-backend-batch: $(TORCH)/.transformers
	chrt -b 0 $(TORCH)/bin/hpcdist run -n 2 -- sh -c 'exec taskset -c $$OMPI_COMM_WORLD_RANK "$$@"' sh \
	    $(TORCH)/bin/hpcdist bench backend --torch $(TORCH)/bin/python --only calls,decoding,training --rounds 5 \
	    --sizes 1KiB,16MiB --out results/backend/batch

# The training methods in docs/results.md.
METHODS := bench-large-batches bench-precision bench-codecs bench-presets bench-slow-link bench-dispatch bench-bubbles \
    bench-imbalance bench-recovery bench-recipe bench-onebit
.PHONY: bench-methods $(METHODS)
bench-methods:
	$(MAKE) --no-print-directory --keep-going --jobs=1 $(METHODS)

build/fashion.h5: | $(STAMP) $(FASHION)
	mkdir -p $(@D)
	$(HPCDIST) data import $(FASHION) -o $@

ON_FASHION := --data build/fashion.h5 --seeds 3
bench-large-batches: $(STAMP) build/fashion.h5
	$(HPCDIST) bench training $(ON_FASHION) --epochs 10 --only 'large batches' --out results/methods/large-batches

bench-recipe: $(STAMP) build/fashion.h5
	PYTHONPATH=tests:jobscripts $(HPCDIST) run -n 6 -- python -m soak.recipe_accuracy build/fashion.h5 results/methods/recipe

bench-precision: $(STAMP) build/fashion.h5
	$(HPCDIST) bench training $(ON_FASHION) --epochs 5 --only precision --out results/methods/precision

bench-codecs: $(STAMP) build/fashion.h5
	$(HPCDIST) bench training $(ON_FASHION) --epochs 5 --only codecs --ranks 6 --out results/methods/codecs

bench-onebit: $(TORCH)/.installed build/fashion.h5
	PATH=$(abspath $(TORCH))/bin:$$PATH PYTHONPATH=tests python -m soak.onebit_accuracy build/fashion.h5 results/methods/onebit

ASYNCHRONY = $(HPCDIST) bench asynchrony $(ON_FASHION)
# The learning rate is the one that bench-large-batches finds for its baseline.
bench-presets: $(STAMP) build/fashion.h5
	$(ASYNCHRONY) --epochs 5 --learning-rate 0.2 --ranks 4 --out results/methods/presets

bench-slow-link: $(STAMP) build/fashion.h5 traffic-control
	$(ASYNCHRONY) --epochs 2 --ranks 0 --hosts 3 --rate 200mbit --target 0.85 \
	    --ways all-reduce,all-reduce-dgc,diloco --out results/methods/slow-link

bench-dispatch: $(STAMP)
	$(HPCDIST) bench controller --out results/methods/controller

bench-bubbles: $(STAMP)
	$(HPCDIST) bench pipelines --micro-batches 8 --out results/methods/pipelines

bench-imbalance: $(STAMP)
	$(HPCDIST) bench experts --ranks 4 --tokens 256 --seconds 2 --steps 200 --out results/methods/experts

bench-recovery: $(STAMP)
	$(HPCDIST) bench faults --out results/methods/recovery

BENCH_OVERLAP = $(HPCDIST) bench overlap --rate 200mbit --sizes 1MiB,4MiB --rounds 15 --seconds 30
bench-overlap: $(STAMP) traffic-control
	$(BENCH_OVERLAP) --ranks 2 --hosts 2,4

# Open MPI's MPI_Iallreduce with Rabenseifner's algorithm.
bench-overlap-libnbc: $(STAMP) traffic-control
	OMPI_MCA_coll_libnbc_iallreduce_algorithm=3 $(BENCH_OVERLAP) --ranks 0 --hosts 2 --out results/overlap/libnbc

# Needs a GPU and CuPy (pip install '.[cuda]'). GPU is the name of the report.
GPU ?= report
bench-gpu: $(STAMP)
	$(HPCDIST) bench gpu --out results/gpu/$(GPU)

# Needs no GPU: a stand-in takes its place.
.PHONY: bench-gpu-host
bench-gpu-host: $(CUPY)/.emulated
	EMULATED_GPUS=8 EMULATED_CUDA_AWARE_MPI=1 PYTHONPATH=$(CURDIR)/tests $(CUPY)/bin/hpcdist run -n 8 -- \
	    python -m soak.gpu_host_time --out results/gpu-host

.PHONY: figures
figures: $(STAMP)
	$(HPCDIST) show ring -n 4 --figure results/figures/ring-4.png
	$(HPCDIST) show halving_doubling -n 4 --figure results/figures/halving_doubling-4.png
	$(HPCDIST) show binary_blocks -n 6 --figure results/figures/binary_blocks-6.png

.PHONY: bench-scaling
bench-scaling: $(STAMP) slurm
	rm -rf build/scaling && mkdir -p build/scaling results/scaling
	$(HPCDIST) cluster up --name scaling --hosts 7 --rate 1gbit --lossless --slurm
	trap '$(HPCDIST) cluster down --name scaling' EXIT; \
	    $(HPCDIST) cluster exec --name scaling -- env OUT=build/scaling HPCDIST_VENV=$(abspath $(BIN)/..) \
	    sbatch --wait --nodes=7 --output=build/scaling/log jobscripts/sweep.sbatch --max-bytes 25MiB \
	    --algorithms ring,halving_doubling,binary_blocks,circulant,recursive_doubling
	git rev-parse --short HEAD > results/scaling/commit.txt
	cd build/scaling && cp scaling.png sweep.csv selection.json 7-nodes.json ../../results/scaling/

.PHONY: bench-training-study planted-study mpi-baseline
STUDY_HOSTS = $(HPCDIST) cluster up --name study --hosts 6 --lossless --rate $(1) && \
    trap '$(HPCDIST) cluster down --name study' EXIT
TRAINING_STUDY = $(HPCDIST) cluster run --name study -n 6 -- env PARAMETERS=2097152 LAYERS=8 COMPUTE_SECONDS=0.6 $(1) \
    $(abspath $(HPCDIST)) train --data teacher --model jobscripts/synthetic_model.py:make --study
LIBRARY_RING := OMPI_MCA_coll_tuned_use_dynamic_rules=1 OMPI_MCA_coll_tuned_priority=100 \
    OMPI_MCA_coll_tuned_allreduce_algorithm=ring
bench-training-study: $(STAMP) traffic-control
	rm -rf results/training
	$(call STUDY_HOSTS,200mbit) && $(call TRAINING_STUDY) results/training && \
	    $(call TRAINING_STUDY,$(LIBRARY_RING)) results/training/library-ring --ranks 2,3,4,5,6 --algorithm ring,mpi
	rm results/training/training.svg results/training/library-ring/training.png results/training/library-ring/training.svg

# Explicit code beside the ring's plan in that study, and its overlap if the model needs the rank's only core.
.PHONY: bench-explicit-overlap
bench-explicit-overlap: $(STAMP) traffic-control
	$(SOAK) soak.explicit_overlap results/training-checks/explicit-overlap.md

# An epoch's reads, a large import, and the hand-over of a batch beside PyTorch's. It needs 8 GiB of disk space.
.PHONY: bench-data
bench-data: $(TORCH)/.installed
	PATH=$(abspath $(TORCH))/bin:$$PATH PYTHONPATH=$(CURDIR)/tests python -m soak.data_costs results/data/costs.md

# Whether studies of generated jobs agree with the models' own clocks in plain runs.
planted-study: $(STAMP) traffic-control
	$(SOAK) soak.planted_study --seed $(SEED) --out results/training-checks/planted.md $(OPTIONS)

# Whether a step with `mpi` is as fast as one with a plain blocking Allreduce.
mpi-baseline: $(STAMP) $(MPICH)/.installed traffic-control
	$(SOAK) soak.mpi_baseline $(MPICH) results/training-checks/mpi-baseline.md

# The three algorithms against each algorithm of Open MPI and MPICH.
bench-library: $(STAMP) $(MPICH)/.installed traffic-control
	$(SOAK) soak.library_speed $(MPICH) results/algorithms/library.md

.PHONY: bench-latency
bench-latency: $(STAMP) $(MPICH)/.installed traffic-control
	$(SOAK) soak.latency_study $(MPICH) results/latency

bench-partners: $(STAMP) traffic-control
	$(SOAK) soak.partners_speed results/latency/partners.md

bench-compiled: $(STAMP) traffic-control
	$(SOAK) soak.compiled_speed results/algorithms/compiled.md

.PHONY: bench-timeline
TIMELINE_TRIAL = env PYTHONPATH=$(CURDIR)/tests $(abspath $(BIN))/python -m soak.timeline_trials
bench-timeline: $(STAMP) traffic-control
	mkdir -p results/timeline
	$(HPCDIST) run -n 2 -- $(TIMELINE_TRIAL) cost results/timeline/cost.md
	rm -rf build/timeline
	$(call STUDY_HOSTS,50mbit) && $(HPCDIST) cluster run --name study -n 6 -- env HPCDIST_TIMELINE=build/timeline \
	    $(TIMELINE_TRIAL) run
	$(HPCDIST) timeline build/timeline
	$(TIMELINE_TRIAL) draw build/timeline results/timeline/6-hosts.png

.PHONY: planted-timelines
planted-timelines: $(STAMP) $(CUPY)/.emulated $(TORCH)/.installed traffic-control
	$(SOAK) soak.planted_timelines --seed $(SEED) --torch $(TORCH) --cupy $(CUPY) --out results/timeline/planted.md $(OPTIONS)

"""Divide the tests outside the main path into six samples, of which CI runs one.

A case is sampled if its file is in `SAMPLED_FILES`, or if it has the mark `sampled` and is not a case of one of the
three algorithms. HPCDIST_TEST_SAMPLE is 1 to 6, or `all`. The cases of the other samples are marked `soak`.
"""

import os
import re
from collections import Counter
from zlib import crc32

import pytest

SAMPLES = ("1", "2", "3", "4", "5", "6")
SAMPLE = os.environ.get("HPCDIST_TEST_SAMPLE", "1")
OF_THE_THREE_ALGORITHMS = re.compile(r"[\[-](ring|halving_doubling|binary_blocks)[\]-]")


def paths(start, names):
    """Return whole paths: of a folder for a name that ends with a slash, and otherwise of a module."""
    return tuple(f"tests/{start}{name}" if name.endswith("/") else f"tests/{start}{name}.py" for name in names.split())


SAMPLED_FILES = (
    # The side tools, and the other ways to train.
    *paths("unit/", "tools/ controller/ faults/ graph/ parallel/ simulate/ train/asynchrony/"),
    *paths("jobs/test_", "attached_jobs bench_jobs controller_cancellation controller_service doctor_faults"),
    *paths("jobs/test_", "dropin_launcher dropin_regressions export generated_programs islands"),
    *paths("jobs/crash/test_", "killed_replicas killed_workers lost_ranks"),
    *paths("mpi/test_", "asynchronous codecs combined_features controller controller_programs dropin dropin_routing"),
    *paths("mpi/test_", "experts graphs mesh pipeline"),
    *paths("mpi/test_", "reproducible sums"),
    *paths("pytorch/mpi/test_", "compression_hook distributed pipelined_modules presets sharded_experts stage"),
    *paths("pytorch/mpi/test_", "late_weights"),
    # The trainer's inputs and folders, and the outputs of a sweep.
    *paths("unit/", "cli/test_schedule_commands data/tables/ data/test_reading_rules models/"),
    *paths("unit/train/test_", "earlier_run lasting_files other_data purged_run run_histories stored_reading"),
    *paths("unit/sweep/test_", "sweep_figure sweep_merge"),
    *paths("mpi/test_", "sweep_memory sweep_runs train_loading train_reports validation"),
    *paths("pytorch/mpi/test_", "failed_runs module_traits parameters_and_targets real_size_traits sample_forms"),
    # The runs of earlier releases. `make test` opens their other files.
    *paths("compat/test_release_0_", "4 5 6 7 8 9 10 11"),
    *paths("compat/test_", "recorded_results released_programs stored_codecs stored_data"),
    *paths("pytorch/jobs/test_", "released_torch"),
    # The checks of users' functions and loops.
    *paths("unit/functions/test_", "compiled_functions recovered_schedules verify_functions"),
    *paths("unit/train/test_", "data_copies resume_rules test_samples"),
    *paths("mpi/test_", "failing_functions function_checks method_reports simulated_calls unused_parameters"),
    *paths("mpi/test_run_", "drift losses other_launch variables verify"),
    *paths("pytorch/mpi/test_run_", "choices other_script with_habits with_torch"),
    *paths("pytorch/mpi/test_", "loop_shapes tied_and_drifting"),
    *paths("pytorch/jobs/test_", "last_save_of_experts verified_tensors"),
    # Generated cases, and jobs of which `make test` runs a shorter form.
    *paths("mpi/test_", "default_saves published_methods state_laws tied_arrays training_study weight_laws"),
    *paths("unit/", "timeline/test_planted_timelines"),
    *paths("jobs/test_", "endings failing_function screens stopping usual_commands"),
    *paths("jobs/crash/test_", "kill stored_layouts"),
    # Slow tests of launchers, unusual machines and rare failures.
    *paths("unit/", "kernels/test_cuda_sources algorithms/test_multilevel test_full_nodes test_pure_imports"),
    *paths("unit/", "collectives/test_table_levels"),
    *paths("jobs/test_", "faults first_steps guard job_outcomes progress_jobs restarts shared_memory_jobs"),
    *paths("jobs/test_", "child_processes no_hang old_packages readers_of_a_live_run recorded_jobs strict_sends"),
    *paths("jobs/test_", "failing_training hanging_function training_imports working_directory"),
    *paths("mpi/test_", "life_cycle racks selection_tables"),
    *paths("pytorch/jobs/test_", "backend_strict_sends generated_runs launching scientific_models without_mpi"),
    *paths("pytorch/jobs/test_", "stopped_loops"),
    *paths("hosts/slurm/test_", "gpu_scripts jobscripts place slurm slurm_pages spare_gpu_host"),
)


def mark_other_samples(items):
    """Mark five of every six sampled cases of each file or test as `soak`."""
    if SAMPLE == "all":
        return
    if SAMPLE not in SAMPLES:
        raise pytest.UsageError(f"SAMPLE must be 1 to 6, or all, got {SAMPLE!r}")
    seen = Counter()
    for item in items:
        if group := _group_of(item):
            if SAMPLES[(crc32(group.encode()) + seen[group]) % len(SAMPLES)] != SAMPLE:
                item.add_marker("soak")
            seen[group] += 1


def _group_of(item):
    """Return the file or the test within which a case is sampled, or None if it is not."""
    if item.get_closest_marker("soak"):
        return None
    if item.nodeid.startswith(SAMPLED_FILES):
        return item.nodeid.partition("::")[0]
    if item.get_closest_marker("sampled") and not OF_THE_THREE_ALGORITHMS.search(item.nodeid):
        return item.nodeid.partition("[")[0]
    return None

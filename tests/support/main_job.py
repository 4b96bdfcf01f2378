"""The tests of `make test`: the three algorithms, their sweep, SGD, checkpoints and the job script.

A file stands for its cases that are not marked `long`. tests/make/tests.mk names the tests on emulated GPUs.
"""

ON_ONE_PROCESS = (
    "tests/jobs/test_pages.py::test_commands_print_what_the_page_shows[README.md]",
    "tests/jobs/test_pages.py::test_the_study_prints_what_the_readme_shows",
    "tests/jobs/test_pages.py::test_the_readme_quotes_the_example_programs",
    "tests/compat/test_released_files.py",
    "tests/unit/algorithms/test_algorithms.py",
    "tests/jobs/test_example_jobs.py",  # slow, so it is far from the README's test, and goes to another worker
    "tests/unit/checkpoint/test_checkpoint.py",
    "tests/unit/checkpoint/test_checkpoint_faults.py",
    "tests/unit/collectives/run/test_device_graph.py",
    "tests/unit/collectives/test_decide.py",
    "tests/unit/kernels/test_engine.py",
    "tests/unit/kernels/test_reduce_kernels.py",
    "tests/unit/launch/test_job_decisions.py",
    "tests/unit/launch/test_job_errors.py",
    "tests/unit/optim/test_fused_update.py",
    "tests/unit/sweep/test_sweep_inputs.py",
    "tests/unit/sweep/test_sweep_record.py",
    "tests/unit/sweep/test_sweep_report.py",
    "tests/unit/sweep/test_sweep_tune.py",
)
ON_RANKS = (
    "tests/mpi/test_collectives.py",
    "tests/mpi/test_explicit.py",
    "tests/mpi/test_own_loop.py",
    "tests/mpi/test_phases.py",
    "tests/mpi/test_pipelined_blocks.py",
    "tests/mpi/test_run.py",
    "tests/mpi/test_store.py",
    "tests/mpi/test_sweep.py",
    "tests/mpi/test_sweep_explicit.py",
    "tests/mpi/test_train_checkpoints.py",
)
LISTED = {*ON_ONE_PROCESS, *ON_RANKS}


def is_main(item):
    """Return whether `make test` runs a case."""
    is_slow = item.get_closest_marker("long") or item.get_closest_marker("soak")
    return item.nodeid in LISTED or (item.nodeid.partition("::")[0] in LISTED and not is_slow)

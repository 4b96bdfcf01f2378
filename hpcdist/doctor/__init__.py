"""`hpcdist doctor`: pre-flight checks of a job's environment, run under the job's own launcher.

    srun --mpi=pmix hpcdist doctor --checkpoint-dir /scratch/me/checkpoints

A check is a function that takes a `job.Job` and returns findings. It collects per-rank observations with `Job.ask`,
which all-gathers them, and then evaluates them with a pure function, so that all ranks reach the same result. `job`
runs the checks and reports a check that raises or hangs as a failed finding.

`command` is the CLI, `start` initializes MPI, and `finding` defines and formats results. The checks are in `launch`,
`library`, `cores`, `memory`, `hdf5`, `gpu`, `aware`, `storage`, `shared_files` and `network`.
"""

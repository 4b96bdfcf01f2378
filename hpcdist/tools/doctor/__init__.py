"""`hpcdist doctor`: pre-flight checks of a job's environment, run under the job's own launcher.

    srun --mpi=pmix hpcdist doctor --checkpoint-dir /scratch/me/checkpoints

A check is a function that takes a `job.Job` and returns findings (results marked ok, warn, fail or skip). It
all-gathers per-rank observations with `Job.ask` and evaluates them with a pure function, so that all ranks reach the
same result. The `job` module runs the checks, and reports one that raises or hangs as failed.

`command` is the CLI, `start` initializes MPI, and `finding` defines and formats results. The checks are in `launch`,
`library`, `cores`, `memory`, `hdf5`, `gpu`, `aware`, `storage`, `shared_files` and `network`.
"""

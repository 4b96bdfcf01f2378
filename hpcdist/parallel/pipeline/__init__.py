"""Pipeline parallelism: schedules, a simulator for them, and a runtime that executes them over MPI."""

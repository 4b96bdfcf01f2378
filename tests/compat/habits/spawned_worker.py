"""A script that makes local MPI calls at its top, and starts workers that import it again."""

import multiprocessing
from concurrent.futures import ProcessPoolExecutor

import numpy as np
from mpi4py import MPI

import hpcdist

HOST = MPI.Get_processor_name()
if not MPI.Is_initialized():
    MPI.Init()
BEGAN = MPI.Wtime()


def facts():
    return HOST.partition(".")[0], MPI.Wtime() + MPI.Wtick() > BEGAN, MPI.Is_thread_main()


if __name__ == "__main__":
    hpcdist.allreduce(MPI.COMM_WORLD, np.ones(3))
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        assert pool.submit(facts).result() == facts()

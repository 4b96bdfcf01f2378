"""Configure tests that run without a launcher: avoid Open MPI's 1 s sleep in MPI_Init when it finds no fabric."""

import os


def pytest_configure():
    os.environ.setdefault("OMPI_MCA_btl", "^ofi")  # as `hpcdist run` does

"""MPI runtime support: launching ranks, querying and configuring the library, and handling errors across ranks."""

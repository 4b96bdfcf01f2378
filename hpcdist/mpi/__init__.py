"""Support for a running rank: querying and configuring the MPI library, and handling errors across ranks."""

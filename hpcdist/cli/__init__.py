"""The `hpcdist` command-line interface. Printing a subcommand's help does not require MPI."""

"""Side tools, which only the command line imports: diagnostics, benchmarks, planning and virtual hosts."""

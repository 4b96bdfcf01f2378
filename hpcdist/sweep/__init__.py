"""`hpcdist sweep`: check and time collective algorithms over sizes and dtypes, and compare them with the MPI library.

- `command`, `options`, `run`, `study`: the command line, the main loop, and the loop over node counts.
- `collectives`, `pingpong`, `library`: the collectives, point-to-point tests and MPI library algorithms to measure.
- `inputs`, `contents`, `buffers`, `paths`: test data, expected results, host and device buffers, and data paths.
- `timing`, `measure`, `validation`, `memory`, `limits`: the timer, checks, and memory and time limits.
- `model`, `model_file`, `deviation`, `slow_links`: the cost model, and finding slow results and slow links.
- `record`, `report`, `figure`, `scaling`: results as JSON and CSV files, text and plots.
- `record_builder`, `printer`, `result_files`: how a running sweep builds, prints and writes its results.
- `merge`, `tune`, `export`: merging sweeps, selection tables, and tuning files for MPI libraries.
"""

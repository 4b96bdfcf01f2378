"""The benchmarks behind the manual's figures: `hpcdist bench NAME`.

Each file is one benchmark, and reads from top to bottom: its method, the rows that the ranks measure, and its command.
All times come from `hpcdist.sweep.timing`. `harness` launches the jobs and writes the reports.
"""

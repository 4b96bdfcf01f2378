"""Benchmarks that compare hpcdist with other libraries: `hpcdist bench SUBCOMMAND`.

    hpcdist bench node
    hpcdist bench algorithms --hosts 5,6,7,8
    hpcdist bench commits --old COMMIT
    hpcdist bench overlap --ranks 2 --hosts 2,4
    hpcdist bench table --out results/bench

To cancel machine noise, the operations being compared ("cases") run once each per round, in an order that is rotated
and reversed between rounds. The result is the median of the per-round time ratios. Cases that run in one process
alternate sample by sample. Different libraries alternate job by job.

Layout:

- `command` lists the subcommands, and `all_reports` implements `all` and `table`.
- `harness` launches jobs, takes samples, and saves and renders reports. A report is a set of named parts, each with
  rows of results.
- `allreduce` compares hpcdist's all-reduce with MPI libraries and Gloo.
- `standalone` holds programs that run in environments without this version of hpcdist.
- Every other subpackage is one benchmark. Typically, its `report` module defines the subcommand and the Markdown, and
  its `ranks` module runs on the MPI ranks.
"""

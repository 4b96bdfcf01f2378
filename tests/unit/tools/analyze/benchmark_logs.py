"""Small logs in the formats of nccl-tests, OSU and IMB, with made-up times."""

SIZES = [1 << power for power in range(10, 35, 4)]
PARTED = ("all_gather", "reduce_scatter", "alltoall")


def nccl_log(
    ranks=32,
    busbw=360.0,
    latency=40.0,
    program="all_reduce",
    named=True,
    gpu="NVIDIA H100 80GB HBM3",
    per_host=8,
    wrong=0,
    sizes=SIZES,
):
    """Return the output of a run that takes `latency` us plus the time of its data at `busbw` GB/s."""
    factor = {"all_reduce": 2 * (ranks - 1) / ranks, **dict.fromkeys(PARTED, (ranks - 1) / ranks)}.get(program, 1)
    op = "sum" if "reduce" in program or program == "sendrecv" else "none"
    root = 0 if program in ("broadcast", "reduce") else -1
    in_place = "N/A" if program in ("alltoall", "sendrecv") else "0"
    lines = [f"# Collective test starting: {program}_perf"] * named + ["# nThread 1 nGpus 1", "# Using devices"]
    for rank in range(ranks if gpu else 0):
        lines.append(
            f"#  Rank {rank:2} Group  0 Pid 7 on node-{rank // per_host} device {rank % per_host} [0x1b] {gpu}"
        )
    lines.append("#   size  count  type  redop  root  time  algbw  busbw #wrong  time  algbw  busbw #wrong")
    rates = []
    for size in sizes:
        us = latency + size * factor / busbw / 1e3
        rates.append(size / us / 1e3 * factor)
        half = f"{us:9.2f} {size / us / 1e3:7.2f} {rates[-1]:7.2f}"
        count = size // 4 // (ranks if program in PARTED else 1)
        lines.append(f"{size:12} {count:12}  float {op:>6} {root:6} {half} {wrong:5} {half} {in_place:>5}")
    return "\n".join(
        [*lines, "# Out of bounds values : 0 OK", f"# Avg bus bandwidth : {sum(rates) / len(rates):g}", ""]
    )


OSU = """\
job 12 starts on 2 nodes
# OSU MPI Latency Test v7.3
# Datatype: MPI_CHAR.
# Size       Avg Latency(us)
0                       2.70
8                       2.75
4194304               345.00
# OSU MPI Bandwidth Test v7.3
# Size      Bandwidth (MB/s)
8                      19.00
4194304             12288.00

# OSU MPI All-to-All Personalized Exchange Latency Test v7.3
# Size       Avg Latency(us)   Min Latency(us)   Max Latency(us)  Iterations
4                      30.00             25.00             41.00        1000
1024                  210.50            200.00            230.00        1000
# all done
2 nodes released
"""

IMB = """\
#    Intel(R) MPI Benchmarks 2021.7, MPI-1 part
# Benchmarking PingPong
# #processes = 2
# ( 6 additional processes waiting in MPI_Barrier)
       #bytes #repetitions      t[usec]   Mbytes/sec
            0         1000         0.90         0.00
         1024         1000         1.25       819.20
# Benchmarking Allgather
# #processes = 4
       #bytes #repetitions  t_min[usec]  t_max[usec]  t_avg[usec]
           64         1000         2.00         4.00         3.00
# Benchmarking Allgather
# #processes = 8
       #bytes #repetitions  t_min[usec]  t_max[usec]  t_avg[usec]
           64         1000         4.00         6.00         5.00
      4194304 out-of-mem.; needed X=   1.001 GB; use flag "-mem X"
# Benchmarking Barrier
# #processes = 8
 #repetitions  t_min[usec]  t_max[usec]  t_avg[usec]
         1000         1.00         1.00         1.00
"""

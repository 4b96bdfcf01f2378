"""Start and supervise ranks: `hpcdist run`, its restarts, and what a launcher tells its ranks. No import starts MPI."""

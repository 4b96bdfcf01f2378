"""Model parallelism: pipeline parallelism, expert parallelism and the mesh that combines them with data parallelism."""

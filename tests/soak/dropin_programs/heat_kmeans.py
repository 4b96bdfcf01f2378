"""Cluster points with Heat's k-means; the points are split over the ranks. `make bench-dropin` times this program."""

from __future__ import annotations

POINTS, FEATURES, CLUSTERS, ITERATIONS = 100_000, 32, 8, 10


def main() -> None:
    """Fit the model, and print a checksum of its centers."""
    import heat as ht

    ht.random.seed(0)
    points = ht.random.randn(POINTS, FEATURES, split=0)
    model = ht.cluster.KMeans(CLUSTERS, init="random", max_iter=ITERATIONS, tol=0.0, random_state=0).fit(points)
    checksum = ht.abs(model.cluster_centers_).sum().item()
    if ht.MPI_WORLD.rank == 0:
        print(f"{model.n_iter_} iterations, checksum {checksum!r}")


if __name__ == "__main__":
    main()

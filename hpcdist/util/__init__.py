"""General-purpose utilities that every other hpcdist package may import."""

"""Replicated all-reduce: groups of replicas tolerate rank failures without a retry."""

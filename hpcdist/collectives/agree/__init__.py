"""Validate the arguments of a collective, and describe the call that all ranks must make."""

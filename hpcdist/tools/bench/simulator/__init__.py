"""Validation of the network simulator against measurements, closed-form results, SimGrid and published figures."""

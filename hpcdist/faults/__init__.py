"""Fault tolerance: all-reduces that tolerate rank failures, membership tracking and fault injection."""

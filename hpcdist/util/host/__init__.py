"""Probes of this host: its cores, memory, network interfaces, mounts and loaded libraries."""

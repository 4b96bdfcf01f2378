"""Emulate a multi-node cluster on one Linux machine, using namespaces and rate-limited links.

    hpcdist cluster up --hosts 8 --rate 200mbit
    hpcdist cluster run -n 8 -- hpcdist sweep --min-bytes 1MiB
    hpcdist cluster down

Each virtual host has its own host name, network stack and process IDs. The hosts are connected by a virtual switch,
whose namespaces also serve as the head node. docs/clusters.md describes what the network does and does not model.

Modules:
    plan: Describes the network and generates the `ip` and `tc` commands that build it.
    namespaces: Creates, enters and destroys Linux namespaces.
    wire: Delays the packets between hosts, for links with a latency.
    state: Stores a running cluster's state on disk.
    slurm: Configures and starts Slurm on the hosts.
    shared_folder: Mounts a directory on the hosts over the virtual network.
    hosts: Creates and destroys clusters, and injects host and link failures.
    launch: Runs MPI jobs and single commands in a cluster.
    topology: Converts a cluster's network to a simulator topology.
    command: The `hpcdist cluster` command line.
"""

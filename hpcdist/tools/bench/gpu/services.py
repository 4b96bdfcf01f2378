"""Detect CUDA's Multi-Process Service (MPS)."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

import psutil

DAEMON = "nvidia-cuda-mps-control"
FOLDER = "/tmp/nvidia-mps"  # default of CUDA_MPS_PIPE_DIRECTORY
VARIABLE = "CUDA_MPS_PIPE_DIRECTORY"


def mps_state(environment: Mapping[str, str] = os.environ) -> str:
    """Describe whether CUDA MPS is running, based on its control daemon and pipe."""
    processes = [each.info["pid"] for each in psutil.process_iter(["pid", "name"]) if each.info["name"] == DAEMON]
    control = Path(environment.get(VARIABLE) or FOLDER) / "control"
    if processes and control.exists():
        return f"runs: {DAEMON} is process {processes[0]}, its pipe is {control}"
    if processes:
        return (
            f"does not serve these ranks: {DAEMON} is process {processes[0]}, but there is no {control}; see {VARIABLE}"
        )
    if control.exists():
        return f"unknown: {control} exists, but no {DAEMON} process is visible; it may run outside this container"
    return "does not run: ranks that share a GPU take turns on it"

"""Distributed computation graphs: compute nodes on devices, and transitions of arrays between layouts."""

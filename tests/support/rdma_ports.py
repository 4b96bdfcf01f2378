"""Imitate RDMA ports in a folder that stands for /sys."""

INFINIBAND = {
    "link_layer": "InfiniBand",
    "rate": "200 Gb/sec (4X HDR)",
    "counters/port_xmit_data": 1,
    "counters/port_rcv_data": 2,
}


def write_files(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(f"{text}\n")


def add_port(sysfs, device, files=INFINIBAND):
    write_files(sysfs / f"class/infiniband/{device}/ports/1", {"state": "4: ACTIVE", **files})

from typing import NoReturn

def run(device: int, mtu: int, latency: float, gap: float, per_byte: bytes, /) -> NoReturn:
    """Delay the packets of a TUN device. Times are in seconds, and `per_byte` has a double for each of 256 ports."""

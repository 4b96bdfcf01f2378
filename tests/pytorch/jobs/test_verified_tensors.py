"""`hpcdist verify` takes a function that works on PyTorch tensors."""

from support.function_styles import ring

from hpcdist.functions.simulated.process import verify_function


def test_a_ring_that_sends_tensors_is_verified(tmp_path):
    exchange = "comm.Sendrecv(torch.from_numpy(outgoing), right, recvbuf=torch.from_numpy(incoming), source=left)"
    (tmp_path / "mine.py").write_text(f"import torch\n{ring(exchange)}")
    verdict = verify_function(f"explicit:{tmp_path}/mine.py:allreduce", [3])
    assert (verdict.sizes, verdict.unreached) == ([3], "")
    assert "calls with 1 to 699055 elements" in verdict.lines[0]

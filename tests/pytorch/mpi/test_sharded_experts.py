"""`ShardedExperts` beside DDP follows one process, and resumes through `Run` on other numbers of ranks."""

import copy
import io
import pickle
from contextlib import nullcontext
from types import FunctionType

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from click.testing import CliRunner
from mpi4py import MPI
from safetensors.torch import load_file, save_file
from support.mixture import loss_of, mixture
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint
from torch_models import COMM, RANK, SIZE

import hpcdist
from hpcdist.adapters import expert_saves
from hpcdist.adapters.torch_experts import ShardedExperts, clip_grad_norm_, exclude_from_ddp
from hpcdist.cli.main import main
from hpcdist.util.host.mounts import Mount

pytestmark = [pytest.mark.mpi, pytest.mark.usefixtures("world")]


def assert_own_are_close(own, whole, tolerance=2e-5):
    for part, expected in zip(own, whole, strict=True):
        if part.numel():
            torch.testing.assert_close(part, expected, rtol=tolerance, atol=tolerance)


@pytest.mark.parametrize("way", ["plain", "a rank without tokens", "checkpoint", "autocast", "bfloat16"])
def test_the_gradients_are_those_of_one_process(way):
    lines = 1 if "without" in way else 12
    is_half = way in ("autocast", "bfloat16")
    dtype = torch.bfloat16 if way == "bfloat16" else torch.float32
    model, whole = (mixture(comm, (3,) if is_half else (5, 3)).to(dtype) for comm in (COMM, None))
    if way == "checkpoint":
        model[1].forward = lambda x, forward=model[1].forward: checkpoint(forward, x, use_reentrant=False)
    ddp = DistributedDataParallel(exclude_from_ddp(model))
    with torch.autocast("cpu") if way == "autocast" else nullcontext():
        losses = loss_of(ddp, 0, RANK, SIZE, lines), loss_of(whole, 0, lines=lines)
    for loss in losses:
        loss.backward()
    gradients = ([parameter.grad for parameter in each.parameters()] for each in (model, whole))
    assert_own_are_close(*gradients, 1e-2 if is_half else 2e-6)
    held = sum(parameter.numel() for parameter in model[1].experts.parameters())
    assert COMM.allreduce(held) == sum(parameter.numel() for parameter in whole[1].experts.parameters())


def train(comm, group, folder, epochs, clip=clip_grad_norm_):
    """Accumulate two batches for each step, so that an epoch of three ends with pending gradients."""
    model = mixture(comm)
    ddp = DistributedDataParallel(exclude_from_ddp(model), process_group=group)
    optimizer = torch.optim.AdamW(ddp.parameters(), 0.01, eps=1e-4)
    run = hpcdist.Run(folder, comm=comm, model=ddp, optimizer=optimizer)
    for epoch in run.epochs(epochs):
        for _, step in run.enumerate(range(3 * epoch, 3 * epoch + 3)):
            loss_of(ddp, step, comm.rank, comm.size).backward()
            if step % 2:
                clip(ddp.parameters(), 0.5, comm=comm)
                optimizer.step()
                optimizer.zero_grad()
    return model


def test_a_run_resumes_bit_for_bit(shared_folder):
    train(COMM, None, shared_folder / "cut", 1)
    assert_own_are_close(*(train(COMM, None, shared_folder / name, 2).parameters() for name in ("cut", "whole")), 0)


@pytest.mark.mpi(min_size=2)
def test_a_run_resumes_on_half_of_the_ranks_and_back_and_exports_the_plain_model(shared_folder):
    whole = mixture(None)
    optimizer = torch.optim.AdamW(whole.parameters(), 0.01, eps=1e-4)
    for step in range(0, 12, 2):
        optimizer.zero_grad()
        (loss_of(whole, step) + loss_of(whole, step + 1)).backward()
        assert nn.utils.clip_grad_norm_(whole.parameters(), 0.5) > 0.5
        optimizer.step()
    half, group = COMM.Split(RANK < SIZE // 2), dist.new_group([*range(SIZE // 2)])
    train(COMM, None, shared_folder, 1)
    if RANK < SIZE // 2:
        train(half, group, shared_folder, 3)
    COMM.Barrier()
    assert_own_are_close(train(COMM, None, shared_folder, 4).parameters(), whole.parameters())
    file = shared_folder / f"model-{RANK}.pt"
    result = CliRunner().invoke(main, ["checkpoint", "export", str(shared_folder), str(file)])
    assert result.exit_code == 0, result.output
    torch.testing.assert_close(torch.load(file), whole.state_dict(), rtol=2e-5, atol=2e-5)


@pytest.mark.mpi(min_size=2)
def test_only_pytorchs_clipping_is_refused(shared_folder, caplog):
    train(COMM, None, shared_folder / "right", 1)
    assert "warning" not in caplog.text
    with pytest.raises(hpcdist.ArgumentError, match="have drifted apart"):
        train(
            COMM, None, shared_folder / "wrong", 1, lambda weights, most, comm: nn.utils.clip_grad_norm_(weights, most)
        )


def train_without_run(way, dtype=torch.float32):
    model = mixture(COMM).to(dtype)
    ddp = DistributedDataParallel(exclude_from_ddp(model))
    optimizer = torch.optim.SGD(ddp.parameters(), 0.1)
    scaler = torch.amp.GradScaler("cpu", enabled=way == "scaler")
    for step in range(8):
        optimizer.zero_grad()
        with ddp.no_sync() if way == "local SGD" else nullcontext():
            scaler.scale(loss_of(ddp, step, RANK, SIZE)).backward()
        if way == "scaler" and step == 2 and RANK == 0:
            next(each for each in model[1].experts.parameters() if each.numel()).grad.fill_(torch.inf)
        if way == "local SGD" or (way == "one clip" and step == 4):
            nn.utils.clip_grad_norm_(ddp.parameters(), 0.01)
        if way == "noise":
            clip_grad_norm_(ddp.parameters(), 0.01)
            model[-1].bias.data += 0.01 * RANK
        scaler.step(optimizer)
        scaler.update()
    return [each.tolist() for each in model[-1].parameters()]  # in bfloat16, the few biases may round alike


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("way", ["one clip", "scaler"])
def test_gradients_that_the_ranks_scale_differently_are_refused_without_run(way):
    with pytest.raises(hpcdist.ArgumentError, match="by different factors"):
        train_without_run(way)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize("way", ["local SGD", "noise"])
def test_replicated_weights_may_differ_on_purpose(way, dtype):
    first, *others = COMM.allgather(train_without_run(way, dtype))
    assert first not in others


@pytest.mark.mpi(min_size=2)
def test_decay_groups_and_an_average_of_the_weights_resume_on_one_rank(shared_folder):
    def start(comm):
        model = mixture(comm)
        loss_of(model, 0).backward()
        average = torch.optim.swa_utils.AveragedModel(model)
        groups = [
            {"params": [each for each in model.parameters() if each.dim() >= 2]},
            {"params": [each for each in model.parameters() if each.dim() < 2], "weight_decay": 0},
        ]
        optimizer = torch.optim.AdamW(groups)
        return (
            hpcdist.Run(shared_folder, comm=comm, model=model, average=average, optimizer=optimizer),
            model,
            average,
            optimizer,
        )

    run, model, average, optimizer = start(COMM)
    for _ in run.enumerate(range(2)):
        optimizer.step()
        average.update_parameters(model)
    loss = loss_of(average, 1)
    COMM.Barrier()
    if RANK == 0:
        _, _, whole, _ = start(MPI.COMM_SELF)
        assert_own_are_close(average.parameters(), whole.parameters(), 0)
        torch.testing.assert_close(loss_of(whole, 1), loss)


@pytest.mark.mpi(min_size=2)
def test_an_optimizer_with_only_the_ranks_own_experts_is_refused(shared_folder):
    model = mixture(COMM)
    optimizer = torch.optim.AdamW(each for each in model.parameters() if each.numel())
    with pytest.raises(hpcdist.ArgumentError, match="give it the empty parameters too"):
        hpcdist.Run(shared_folder, model=model, optimizer=optimizer)


@pytest.mark.parametrize("norm_type", [1, 2.0, "inf"])
def test_clipping_returns_pytorchs_norm(norm_type):
    model, whole = mixture(COMM), mixture(None)
    for each in (model, whole):
        loss_of(each, 0).backward()
    norm = clip_grad_norm_(model.parameters(), 0.01, norm_type=norm_type)
    torch.testing.assert_close(norm, nn.utils.clip_grad_norm_(whole.parameters(), 0.01, norm_type))
    assert_own_are_close(*([each.grad for each in net.parameters()] for net in (model, whole)))


def test_clipping_takes_a_single_tensor():
    weight = nn.Parameter(torch.zeros(4))
    weight.grad = torch.full((4,), 20.0)
    assert clip_grad_norm_(weight, 1).item() == 40
    assert weight.grad.tolist() == [0.5] * 4


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("way", ["rank 0", "each rank", "gathered", "pickled"])
@pytest.mark.parametrize("copied", [copy.deepcopy, torch.clone, lambda entry: entry.detach().cpu().clone()])
def test_a_state_dict_that_only_rank_0_saves_is_refused(way, copied):
    model, file = mixture(COMM), io.BytesIO()
    state = {key: copied(entry) for key, entry in model.state_dict().items()}
    model.load_state_dict(state)
    if way == "gathered" and (parts := COMM.gather(state)):
        state = {key: max((part[key] for part in parts), key=torch.numel) for key in state}
    if RANK == 0 and way == "pickled":
        pickle.dump(state, file)
    elif RANK == 0 or way == "each rank":
        torch.save(state, file)
    if way in ("rank 0", "pickled"):
        with pytest.raises(hpcdist.ArgumentError, match=r"rank 1 has saved none\. Save with hpcdist\.Run"):
            loss_of(model, 0)
        return
    loss_of(model, 0)
    if file.tell():
        expected = (model if way == "each rank" else mixture(None)).state_dict()
        torch.testing.assert_close(torch.load(io.BytesIO(file.getvalue()), weights_only=True), expected, rtol=0, atol=0)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("is_trained", [False, True])
@pytest.mark.parametrize("package", ["transformers", "peft"])
def test_save_pretrained_is_refused_if_it_would_write_empty_experts(package, is_trained):
    def save_pretrained(model):
        return model.state_dict()

    save = FunctionType(save_pretrained.__code__, {"__name__": f"{package}.model"})
    is_right = package == "peft" and not is_trained
    with nullcontext() if is_right else pytest.raises(hpcdist.ArgumentError, match="as an empty tensor"):
        save(mixture(COMM).requires_grad_(is_trained))


@pytest.mark.mpi(min_size=2)
def test_pytorchs_distributed_checkpoint_is_refused(shared_folder):
    with pytest.raises(dcp.CheckpointException, match="would write the experts of other ranks as empty tensors"):
        dcp.save({"model": mixture(COMM)}, checkpoint_id=shared_folder)
    assert not (shared_folder / ".metadata").exists()


@pytest.mark.mpi(min_size=2)
def test_experts_on_a_part_of_ddps_ranks_are_refused():
    part = COMM.Split(RANK % 2)
    with pytest.raises(hpcdist.ArgumentError, match=f"{part.size} ranks of the experts are not DDP's {SIZE}"):
        loss_of(DistributedDataParallel(exclude_from_ddp(mixture(part))), 0)


def test_experts_that_cannot_be_sharded_are_refused():
    with pytest.raises(hpcdist.ArgumentError, match="expert 0 has buffers"):
        ShardedExperts([nn.BatchNorm1d(2)])
    with pytest.raises(hpcdist.ArgumentError, match="expert 1 shares weight"):
        ShardedExperts([nn.Linear(2, 2)] * 2)


def test_slices_of_one_tensor_do_not_keep_it_alive():
    experts = ShardedExperts(nn.ParameterList([weight]) for weight in torch.ones(2 * SIZE, 9, 9))
    assert sum(each.untyped_storage().nbytes() for each in experts.parameters()) == 2 * 81 * 4


def add_layers(model):
    for expert in model[1].experts.children():
        expert.down = nn.Sequential(expert.down, nn.Linear(8, 8))


def replace_an_expert(model):
    setattr(model[1].experts, "4", nn.Linear(8, 8))


def assign_weights(model):
    model.load_state_dict(model.state_dict(), assign=True)


@pytest.mark.parametrize("change", [add_layers, replace_an_expert, assign_weights])
def test_a_change_after_the_constructor_keeps_the_gradients_of_one_process(change):
    change(model := mixture(COMM))
    change(whole := mixture(None))
    ddp = DistributedDataParallel(exclude_from_ddp(model))
    loss_of(ddp, 0, RANK, SIZE).backward()
    loss_of(whole, 0).backward()
    assert_own_are_close(*([each.grad for each in net.parameters()] for net in (model, whole)))
    held, total = (sum(each.numel() for each in net[1].experts.parameters()) for net in (model, whole))
    assert COMM.allreduce(held) == total


@pytest.mark.mpi(min_size=2)
def test_experts_that_ddp_would_mix_are_refused():
    model = exclude_from_ddp(mixture(COMM))
    replace_an_expert(model)
    with pytest.raises(hpcdist.ArgumentError, match=r"DDP mixes 1.experts.4.bias"):
        loss_of(DistributedDataParallel(model), 0)


@pytest.mark.mpi(min_size=2)
def test_late_parameters_are_refused_in_the_first_training_pass():
    model = mixture(COMM)
    replace_an_expert(model)
    with torch.no_grad():
        loss_of(model, 0)
    with pytest.raises(hpcdist.ArgumentError, match="has new parameters"):
        loss_of(model, 0)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("each_rank", [1, 2])
def test_a_late_initialization_is_refused_but_equal_experts_may_be_loaded(each_rank):
    model = mixture(COMM, (max(3, each_rank * SIZE),))
    for parameter in model.parameters():
        nn.init.normal_(parameter)
    with pytest.raises(hpcdist.ArgumentError, match="have become equal"):
        loss_of(model, 0)
    model.load_state_dict(model.state_dict())
    assert loss_of(model, 0).isfinite()


def test_all_experts_may_be_given_the_same_weights():
    model, whole = (mixture(comm, (2 * SIZE + 1,)) for comm in (COMM, None))
    for parameter in (*model[1].experts.parameters(), *whole[1].experts.parameters()):
        nn.init.constant_(parameter, 0.1)
    torch.testing.assert_close(loss_of(model, 0), loss_of(whole, 0))


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("way", ["path", "open file", "file server", "local disks", "own files", "no file"])
def test_state_dicts_that_are_saved_to_one_file_are_refused(shared_folder, monkeypatch, way):
    if way in ("file server", "local disks"):  # each rank is on a host of its own
        (boot_id := shared_folder / f"boot{RANK}").write_text(str(RANK))
        mount = Mount("nfs4", "/", server="files") if way == "file server" else Mount("ext4", "/")
        monkeypatch.setattr(expert_saves, "BOOT_ID", boot_id)
        monkeypatch.setattr(expert_saves, "mount_of", lambda path: mount)
    model = mixture(COMM)
    path = shared_folder / {"own files": f"{RANK}.pt", "no file": "/dev/null"}.get(way, "model.pt")
    with path.open("wb") if way == "open file" else nullcontext(path) as file:
        torch.save(model.state_dict(), file)
    refusal = pytest.raises(hpcdist.ArgumentError, match=r"ranks 0 and 1 have both saved .*model\.pt")
    with refusal if way in ("path", "open file", "file server") else nullcontext():
        loss_of(model, 0)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(("way", "refusal"), [("rank 0", "has saved none"), ("one file", "both saved"), ("own", "")])
def test_a_save_with_safetensors_is_refused_if_it_loses_experts(shared_folder, way, refusal):
    model = mixture(COMM)
    path = shared_folder / (f"{RANK}.safetensors" if way == "own" else "model.safetensors")
    if RANK == 0 or way != "rank 0":
        save_file(model.state_dict(), path)
    with pytest.raises(hpcdist.ArgumentError, match=refusal) if refusal else nullcontext():
        loss_of(model, 0)
    if not refusal:
        torch.testing.assert_close(load_file(path), model.state_dict(), rtol=0, atol=0)

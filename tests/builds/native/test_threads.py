"""With ranks as threads, the C engine gives the reference's bits and passes the sanitizers; see replay.c."""

import functools
import os
import re
import subprocess

import pytest
from native_builds import (
    ADDRESS,
    ARM,
    BASELINE,
    ENGINE,
    OPTIMIZED,
    OPTIMIZED_BASELINE,
    REPLAY,
    THREAD,
    fixed_addresses,
)
from recorded_calls import ALGORITHMS, REDUCTIONS, RIDING, Drawer, encoded

from hpcdist.collectives.run.host.arguments import DIFFERENT, DONE
from hpcdist.schedule.unbound import BANKS, Action, Region
from hpcdist.tools.verify.host_programs import BOUNCED, MODES

# The node of each rank, and the number of calls. Barriers have two levels from 9 ranks, and three from 65.
JOBS = [
    ([0] * 2, 72),
    ([0] * 2, 90),
    ([0] * 3, 54),
    ([0] * 4, 27),
    ([0] * 5, 27),
    ([0] * 9, 18),
    ([0] * 17, 14),
    ([0, 1, 2], 18),
    ([0, 0, 1, 1, 2], 27),
    ([0] * 9 + [1], 14),
]
SOAK_JOBS = [*JOBS, *(([0] * size, 27) for size in (1, 6, 7, 8, 16)), ([0] * 66, 5)]
SOAK_SEEDS = (1, 2)


@functools.lru_cache(1)
def recording(seed):
    drawer = Drawer(seed)
    jobs = [drawer.job(*each) for each in (SOAK_JOBS if seed else JOBS)]
    return jobs, encoded(jobs)


def replay(build, program, data):
    options = {"TSAN_OPTIONS": "halt_on_error=1", "ASAN_OPTIONS": "detect_leaks=0"}  # leak detection needs ptrace
    command = [*fixed_addresses(), *build.emulator, program]
    return subprocess.run(command, input=data, env=os.environ | options, capture_output=True, timeout=200, check=False)


def assert_matches(compiler, build, seed, folder):
    program = compiler.link(build, REPLAY, folder / "replay")
    jobs, data = recording(seed)
    done = replay(build, program, data)
    report = done.stderr.decode()
    if where := re.search(r"job (\d+), call (\d+)", report):
        job = jobs[int(where[1])]
        report += f"on {len(job.nodes)} ranks: {job.calls[int(where[2])]}"
    assert (done.returncode, done.stderr) == (0, b""), report
    assert done.stdout.decode() == f"{sum(len(job.calls) for job in jobs)} calls match the reference\n"


def test_the_recording_covers_the_engine():
    calls = [call for job in recording(0)[0] for call in job.calls]
    assert {call.runs[0].result for call in calls} == {DONE, DIFFERENT}
    calls = [call for call in calls if call.runs[0].result == DONE]
    stages = [stage for call in calls for run in call.runs for stage in run.program.code.stages]
    instructions = [each for stage in stages for each in stage.instructions]
    assert {call.collective for call in calls} == set(ALGORITHMS)
    assert {call.mode for call in calls} == {*MODES, RIDING}
    assert {call.runs[0].program.elements for call in calls if call.runs[0].count} >= set(REDUCTIONS)
    assert {each.action for each in instructions} == set(Action)
    assert {place.region for each in instructions for place in each.operands} == set(Region)
    assert {len(call.runs) for call in calls if call.rounds > BANKS} >= {2, 3, 17}
    assert any(call.runs[0].starts for call in calls if call.mode == BOUNCED and call.rounds > 1)


@pytest.mark.parametrize("build", [THREAD, ADDRESS, BASELINE], ids=lambda build: build.name)
def test_random_calls_give_the_bits_of_the_reference(compiler, build, tmp_path):
    assert_matches(compiler, build, 0, tmp_path)


@pytest.mark.soak
@pytest.mark.parametrize("build", [THREAD, ADDRESS, OPTIMIZED, OPTIMIZED_BASELINE, ARM], ids=lambda build: build.name)
@pytest.mark.parametrize("seed", SOAK_SEEDS)
def test_many_random_calls_give_the_bits_of_the_reference(compiler, build, seed, tmp_path):
    assert_matches(compiler, build, seed, tmp_path)


@pytest.mark.parametrize(
    ("build", "name", "right", "wrong", "said"),
    [
        (THREAD, "engine.c", "memory_order_release", "memory_order_relaxed", "ThreadSanitizer"),
        (THREAD, "waits.c", "memory_order_acquire", "memory_order_relaxed", "ThreadSanitizer"),
        (THREAD, "engine.c", "engine->round > RING_BANKS", "false", "ThreadSanitizer|has a wrong"),
        (ADDRESS, "waits.c", "target + at, length}", "target + at + 1, length}", "AddressSanitizer|has a wrong"),
        (BASELINE, "engine.c", ".divisor = instruction->divisor", ".divisor = 1", "has a wrong"),
    ],
    ids=["relaxed store", "relaxed load", "bank reused early", "shifted read", "no division"],
)
def test_a_fault_in_the_engine_is_caught(compiler, tmp_path, build, name, right, wrong, said):
    text, faulty = (ENGINE / name).read_text(), tmp_path / name
    assert right in text
    faulty.write_text(text.replace(right, wrong))
    program = compiler.link(build, [faulty if each.name == name else each for each in REPLAY], tmp_path / "replay")
    done = replay(build, program, recording(0)[1])
    assert done.returncode
    assert re.search(said, done.stderr.decode())

"""Rank program: check that generated runs with a sharded optimizer keep their bits if all-gathers are late.

Start it on 4 ranks, in tests/: python -m soak.generated_runs.delayed FIRST_SEED COUNT [DEVICE]
"""

import faulthandler
import gc
import json
import os
import sys
from collections import Counter
from dataclasses import replace
from functools import partial
from pathlib import Path

from support.delayed_gathers import compare_with_waiting

from hpcdist.device.kinds import by_name
from hpcdist.errors import AgreedError
from soak.generated_runs.__main__ import HANG_SECONDS, WORLD, Teams, working_directory
from soak.generated_runs.cases import draw
from soak.generated_runs.differences import names_parameter

REPLACED = ("split", "codec", "preset", "shadow", "pp", "schedule")


def sharded_case(seed, device):
    case = draw(seed, device)
    settings = {name: value for name, value in case.settings.items() if name not in REPLACED}
    if settings.get("algorithm") in ("tree", "nccl"):
        del settings["algorithm"]
    return replace(case, ranks=max(2, case.ranks), settings=settings | {"bucket_bytes": 4, "partner_dir": "."})


def main(first, count, device="cpu"):
    os.environ["HPCDIST_TOPOLOGY"] = "node=1"
    by_name(device)
    gc.freeze()
    teams = Teams()
    endings = Counter()
    for seed in range(first, first + count):
        faulthandler.dump_traceback_later(HANG_SECONDS[device], exit=True)
        case = sharded_case(seed, device)
        with working_directory(case):
            try:
                reasons = teams.run(case.ranks, partial(compare_with_waiting, Path(), **case.settings))
                ending = "waits" if reasons else "overlaps"
            except AgreedError as error:
                reasons = [str(error)]
                has_trained = Path("waiting/log.csv").exists() and not names_parameter(case.task, str(error))
                ending = "FAILED" if has_trained else "refused"
        endings[ending] += 1
        if WORLD.rank == 0:
            print(f"seed {seed}, {case.task.kind}: {ending}", *reasons, flush=True)
    if WORLD.rank == 0:
        print(json.dumps(endings, sort_keys=True))
    return bool(endings["FAILED"])


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:3]), *sys.argv[3:]))

"""A training checkpoint of any release opens with today's metadata, and says where the methods have changed."""

import tomllib

import pytest
import tomli_w
from support.released import RELEASES, V0_6, V0_7, V0_10, V0_11, found, hpcdist, resume, summary

from hpcdist import checkpoint
from hpcdist.train.output.migration import current_head
from hpcdist.train.resuming.reduction_order import stored_execution
from hpcdist.train.saving.migration import MESH_NOTE, migrated
from hpcdist.train.saving.state import NOTES
from hpcdist.train.settings import config_file
from hpcdist.train.settings.config import Config
from hpcdist.train.settings.migration import corrections

NEW = {"legacy_arithmetic": False, "legacy_methods": False}


def opened(release, run):
    return migrated(checkpoint.newest(RELEASES / release / run / "checkpoints")[0])


@pytest.mark.parametrize(("release", "folder"), found("*/*/checkpoints"))
def test_a_migrated_checkpoint_has_exactly_the_present_settings_and_needs_no_second_migration(release, folder):
    for path in checkpoint.committed(RELEASES / release / folder):
        saved = migrated(checkpoint.inspect(path))
        assert saved.metadata["configuration"].keys() == Config().lasting().keys()
        assert stored_execution(saved).ranks
        assert migrated(saved).metadata == saved.metadata


@pytest.mark.parametrize(
    ("release", "run", "words"),
    [
        (V0_6, "methods/dgc", "whole weight decay"),
        (V0_6, "methods/pipeline", "dropout masks"),
        (V0_6, "methods/preset", "order of samples"),
        (V0_7, "runs/dgc", ""),
        (V0_10, "methods/onebit", ""),
        (V0_10, "methods/onebit-legacy", "called levels"),
        (V0_10, "presets/server", ""),
        (V0_10, "presets/server-legacy", "share of the weight decay"),
        (V0_11, "runs/radix", ""),
    ],
)
def test_only_a_run_whose_methods_have_changed_gets_a_warning(release, run, words):
    notes = " ".join(opened(release, run).metadata[NOTES])
    assert words in notes
    assert bool(notes) == bool(words)


@pytest.mark.parametrize(
    ("settings", "ranks", "warns"),
    [({}, 3, True), ({}, 2, False), ({"algorithm": "ring"}, 3, False), (NEW, 3, False)],
)
def test_a_stochastic_codec_has_changed_only_where_auto_took_further_hops(settings, ranks, warns):
    assert bool(corrections({"codec": "qsgd", "algorithm": "auto"} | settings, ranks)) == warns


@pytest.mark.parametrize(("ranks", "warns"), [(2, False), (6, True)])
def test_a_pipeline_with_replicas_and_without_their_plans_may_round_otherwise(ranks, warns):
    saved = checkpoint.newest(RELEASES / V0_6 / "methods/pipeline/checkpoints")[0]
    saved.metadata["configuration"] |= {"pp": 2, "algorithm": "auto"}
    saved.metadata["execution"]["ranks"] = ranks
    assert (MESH_NOTE in migrated(saved).metadata[NOTES]) == warns


def test_the_command_that_named_onebit_still_recognizes_its_finished_run(stored):
    stored(V0_10)
    run = "methods/onebit-legacy"
    saved = checkpoint.newest(f"{run}/checkpoints")[0]
    resume(run, steps=saved.step, codec="onebit")  # another codec would be refused, because no step is left
    assert (summary(run)["resumed_from"], summary(run)["configuration"]["codec"]) == (saved.step, "levels")


@pytest.mark.parametrize(
    ("stored", "present"),
    [
        ({"optimizer": "sgd", "momentum": 0.9}, {"momentum": -1}),
        ({"policy": "one-cycle", "momentum": 0.0}, {"momentum": -1}),
        ({"codec": "onebit:512", "momentum": 0.5}, {"codec": "onebit"}),
        ({"codec": "onebit", "momentum": -1.0}, {}),
    ],
)
def test_a_setting_that_its_release_ignored_keeps_its_meaning(stored, present):
    run = RELEASES / V0_11 / "runs/radix"
    saved = checkpoint.newest(run / "checkpoints")[0]
    saved.metadata["configuration"] |= stored
    head, _ = current_head({"settings": saved.metadata["configuration"], "ranks": [0]})
    in_file = config_file.parse(tomli_w.dumps(tomllib.loads((run / "config.toml").read_text()) | stored))
    configs = [Config.for_new_run(in_file)]
    configs += [
        Config.after(settings, {}) for settings in (migrated(saved).metadata["configuration"], head["settings"])
    ]
    for config in configs:
        assert {name: getattr(config, name) for name in stored} == stored | present


@pytest.mark.parametrize(("rules", "momentum"), [("", 0), ("momentum=0.8", 0.8)])
def test_diloco_with_topk_loses_only_its_default_momentum_and_says_so(rules, momentum):
    settings = {"preset": "diloco", "codec": "topk", "rules": rules}
    assert Config(**settings).waits.momentum == momentum
    assert bool(corrections(settings | NEW, 3)) == (not momentum)


def test_a_file_of_today_or_of_the_user_names_its_momentum():
    for text in (Config(optimizer="sgd", momentum=0.9).to_toml(), 'optimizer = "sgd"\nmomentum = 0.9'):
        assert config_file.parse(text)["momentum"] == 0.9


def test_frozen_weights_are_widened_only_for_stored_runs():
    assert "No such option" in hpcdist("train", "--widen-frozen", code=2)
    assert opened("0.4.0", found("runs/*", ["0.4.0"])[0][1]).metadata["configuration"]["widen_frozen"]

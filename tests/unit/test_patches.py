"""The manual's table of what hpcdist replaces in other libraries agrees with the code."""

import ast
import re

from support.pages import ROOT

SOURCE = ROOT / "hpcdist"
# A file that matches one of these changes a module or a class that is not its own.
PATCHES = re.compile(
    r"^\s*(?:sys\.(?:excepthook|exit)|(?:c10d|torch|dist|MPI|cupy|cuda|h5py|np|multiprocessing|threading)\.[\w.]+"
    r"|\w+\.__(?:next|iter|call|new|init)__|vars\(module\)\[\"_[a-z]\w+\"\]) = "
    r"|setattr\((?:owner|kind|sys\.modules)|PyType_Modified|signal\.signal\(PING",
    re.MULTILINE,
)


def rows():
    section = (ROOT / "docs/development.md").read_text().partition("## What hpcdist replaces")[2].partition("\n## ")[0]
    cells = [line.split("|") for line in section.splitlines() if "`" in line]
    return [(re.findall(r"`(.+?)`", each[1]), re.findall(r"`(.+?)`", each[4])) for each in cells]


def test_the_table_has_exactly_the_files_that_patch():
    found = {str(path.relative_to(SOURCE)) for path in SOURCE.rglob("*.py") if PATCHES.search(path.read_text())}
    assert found == {file for _, files in rows() for file in files}


def test_each_listed_name_is_in_its_files():
    for names, files in rows():
        for file in files:
            assert not [name for name in names if name not in (SOURCE / file).read_text()], file


def test_each_name_that_those_files_replace_is_listed():
    listed = {name.rpartition(".")[2] for names, _ in rows() for name in names}
    text = "".join((SOURCE / file).read_text() for _, files in rows() for file in files)
    assigned = re.findall(r"^\s*(?:c10d|kind|mpi)\.(\w+) = ", text, re.MULTILINE)
    wrapped = re.findall(r'(?:_wrap\([^,()]+|\([A-Z]+, "\w+"), "(\w+)", \w+\)', text)
    overlap = ast.parse((SOURCE / "train/pytorch/torch_overlap.py").read_text())
    (table,) = (node.value for node in overlap.body if ast.unparse(node).startswith("UNREPORTED ="))
    assert {*assigned, *wrapped, *(pair.elts[1].value for pair in table.elts)} <= listed
    assert min(len(assigned), len(wrapped)) >= 3

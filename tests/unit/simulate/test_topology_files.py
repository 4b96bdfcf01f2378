"""Host lists, topology files and model files are read correctly, or refused with the cause."""

import gzip
import re

import msgspec
import pytest

from hpcdist.simulate.topology_file import load, read
from hpcdist.tools.planner.language_model import LanguageModel, model
from hpcdist.util.hostlist import expand

MODEL = {"layers": 2, "hidden": 8, "attention": 1e3, "scores": 16, "mlp": 2e3, "vocabulary": 10, "sequence": 4}
POSITIVE = ["hosts", "ranks", "nics", "nic", "domain", "inside", "oversubscription"]
NOT_NEGATIVE = ["latency", "overhead", "switch", "inside_latency", "reducing", "flops", "copying"]
SIZES = ["eager", "burst", "window"]


@pytest.mark.parametrize(
    ("names", "hosts"),
    [
        ("n[1-2,7],login", "n1 n2 n7 login"),
        ("n[008-010]", "n008 n009 n010"),
        ("n[9-10]-ib.site", "n9-ib.site n10-ib.site"),
        ("r[1-2]n[3,5]x", "r1n3x r1n5x r2n3x r2n5x"),
        ("a[0-1][0-1]", "a00 a01 a10 a11"),
        (" a b[1, 2]\tc,,d, e\n", "a b1 b2 c d e"),
        ("10.0.0.[1-2]", "10.0.0.1 10.0.0.2"),
    ],
)
def test_host_lists_expand(names, hosts):
    assert expand(names) == hosts.split()


@pytest.mark.parametrize(
    "names", ["n[1-2", "n1-2]", "n[]", "n[3-1]", "n[a-c]", "n[[1]]", "a=b", "a#b", "n*4", "-x", "a\x1b", "n" * 256]
)
def test_malformed_host_lists_are_refused(names):
    with pytest.raises(ValueError, match=r"not a host name|invalid range"):
        expand(names)


@pytest.mark.parametrize(
    "text",
    [
        "$ scontrol show topology\n"
        "SwitchName=top Level=1 LinkSpeed=1 Nodes=n[1-3] Switches=s[0-1]\n"
        "SwitchName=s0 Level=0 LinkSpeed=1 Nodes=n[1-2]\nSwitchName=s1 Level=0 LinkSpeed=1 Nodes=n3\n",
        "switchname=top SWITCHES=s[0-1]\n\nSwitchName=s0 nodes=n1,\\\n  n2 # old: n9\nSwitchName = s1\tNodes = n3",
        'SwitchName=s0 Nodes="n1 n2"\nSwitchName=s1 Nodes=n[1-2]\nSwitchName=s2 Nodes=n[2-3]',
        "BlockName=a Nodes=n[1-2]\nBlockName=spare\nBlockName=b Nodes=n3\nBlockSizes=2,4",
        "BlockName=a BlockIndex=0 Nodes=n[1-2] BlockSize=2\nBlockName=b BlockIndex=1 Nodes=n3 BlockSize=2\n"
        "BlockName=c BlockIndex=2 Nodes= BlockSize=2\nBlockName=d BlockIndex=3 Nodes=(null) BlockSize=2\n"
        "AggregatedBlock=a,b BlockIndex=4 Nodes=n[1-3] BlockSize=4",
        '# from SwitchName=s0\nracks = [["n[1-2]"], ["n3"]]',
    ],
)
@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_every_format_gives_the_same_racks(tmp_path, text, encoding):
    (tmp_path / "file").write_bytes(text.replace("\n", "\r\n").encode(encoding))
    topology = load(tmp_path / "file")
    assert topology.hosts == ("n1", "n2", "n3")
    assert topology.tiers[0].groups == (0, 0, 1)


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("", "a topology needs hosts"),
        ("racks = 3", "racks must be lists of host names"),
        ("racks = [[]]", "at least one host"),
        ('racks = [["a", "b"], ["b"]]', "host b more than once"),
        ('racks = [["a"], ["b\\nrank 1=c"]]', r"entry 2 of the list 'racks': 'b\nrank 1=c' is not a host name"),
        ('racks = [["node 1"]]', "is not a host name"),
        ('racks = [[""]]', "is not a host name"),
        ('hosts = 2\nracks = [["a"]]', "hosts is 2, but racks lists 1"),
        ('racks = [["a"]]\n[[switches]]\nhosts = 1', "either racks, or hosts"),
        ("hosts = 4\noversubscription = 2", "move it into a [[switches]] table"),
        ("hosts = 4\nlatancy = 1", "unknown key 'latancy'; did you mean latency?"),
        ("hosts = 4\noverhead = 1", "overhead is a part of latency"),
        ("hosts = 4\n[[switches]]\nlinks = 2", "[[switches]] 1: add a value for hosts"),
        ("hosts = 4\n[[switches]]\nhosts = 2\noversubscription = nan", "oversubscription must be above 0"),
        ("hosts = 4\n[[switches]]\nhosts = 2\nlinks = 100000000", "switches x links must be at most"),
        ("hosts = 100000000", "1 to 2,097,152 hosts"),
        ("hosts = 4\nranks = 100000000", "hosts x ranks must be at most"),
        pytest.param("a = " + "[" * 5000 + "]" * 5000, "nested too deeply", id="nested"),
        ("SwitchName=s Nodes=a[1-9999]b[1-9999]", "line 1: 'a[1-9999]b[1-9999]' exceeds the limit"),
        ("\nSwitchName=s \\\n Node=a", "line 2: unknown key 'Node'; did you mean Nodes?"),
        ("SwitchName=s Nodes=a b", "quote a value that has spaces"),
        ("SwitchName=s Nodes=a\nNodes=b", "line 2: a line must have exactly one"),
        ("SwitchName=s Nodes=a Nodes=b", "Nodes is given twice"),
        ("SwitchName=s", "either Nodes= or Switches="),
        ("SwitchName=top Switches=s", "no leaf switch or block has Nodes="),
        ("SwitchName=s Nodes=a\nInclude more.conf", "Include is not supported"),
    ],
)
def test_an_invalid_topology_is_refused_in_one_line(text, error):
    with pytest.raises(ValueError, match=rf"\Amine\.txt.*{re.escape(error)}.*\Z"):
        read(text, "mine.txt")


@pytest.mark.parametrize("key", [*POSITIVE, *NOT_NEGATIVE, *SIZES])
def test_every_number_of_a_topology_has_a_range(key):
    for value in ["-1", "nan", "-inf", "true", '"1"', *["inf"] * (key != "inside"), *["0"] * (key in POSITIVE)]:
        with pytest.raises(ValueError, match=f"{key} must be"):
            read(f'racks = [["a"]]\n{key} = {value}')


def model_text(**changes):
    return "".join(f"{key} = {value}\n" for key, value in (MODEL | changes).items() if value is not None)


def test_a_model_file_may_be_compressed_and_have_a_byte_order_mark(tmp_path):
    (tmp_path / "MINE.TOML.gz").write_bytes(gzip.compress(model_text().encode("utf-8-sig")))
    assert model(str(tmp_path / "MINE.TOML.gz")) == LanguageModel(**MODEL)


@pytest.mark.parametrize(
    ("changes", "error"),
    [
        ({"layer": 3}, "did you mean layers?"),
        ({"hidden": None}, "add a value for hidden"),
        ({"layers": 0}, "layers must be"),
        ({"layers": 10**8}, "layers must be"),
        ({"experts": 4, "active": 5}, "active must be from 1 to experts (4)"),
        ({"attention": 0, "mlp": 0, "vocabulary": 0}, "no parameters"),
        *(
            ({field.name: value}, f"{field.name} must be")
            for field in msgspec.structs.fields(LanguageModel)
            for value in ("-1", "nan", "inf")
        ),
    ],
)
def test_an_invalid_model_file_is_refused(tmp_path, changes, error):
    (tmp_path / "mine.toml").write_text(model_text(**changes))
    with pytest.raises(ValueError, match=rf"mine\.toml: .*{re.escape(error)}"):
        model(str(tmp_path / "mine.toml"))

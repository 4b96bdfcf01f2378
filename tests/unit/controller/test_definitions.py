"""What runs is what the user last defined. The client here runs packed programs itself, as a host would."""

import importlib
import sys
from contextlib import contextmanager
from textwrap import dedent

import numpy as np
import pytest

from hpcdist import ArgumentError, controller
from hpcdist.controller import shipping
from hpcdist.controller.api import ArrayFuture, BaseClient
from hpcdist.controller.resources import Slice

DEVICES = Slice((1,), (0,))


class LocalArray(ArrayFuture):
    def __init__(self, client, values, spec):
        self.client, self.values, self._spec = client, values, spec

    spec = property(lambda self: self._spec)


class LocalClient(BaseClient):
    """Runs chains of functions with one input and one output."""

    traced = 0

    def close(self):
        pass

    def put(self, array, spec):
        return LocalArray(self, array, spec)

    def _register(self, program):
        self.traced += 1
        packed = shipping.packed(program, same_script=False)
        with without_own_modules():
            return shipping.unpacked(packed), program.specs[0]

    def _submit(self, registered, arrays):
        (kernels, spec), values = registered, arrays[0].values
        with without_own_modules():
            for kernel in kernels.values():
                (values,) = kernel.results([values], [values])
            assert "mylib" not in sys.modules
        return [LocalArray(self, values, spec)]


@contextmanager
def without_own_modules():
    hidden = {name: sys.modules.pop(name) for name in [*sys.modules] if name.startswith("mylib")}
    path, sys.path = sys.path, sys.path[1:]
    try:
        yield
    finally:
        sys.path = path
        sys.modules.update(hidden)


class Notebook:
    def __init__(self):
        self.client = LocalClient()
        x = self.client.scatter([0.0], DEVICES)
        self.variables = {"__name__": "__main__", "np": np, "sharded": controller.sharded, "d": DEVICES, "x": x}
        self.variables["client"] = self.client

    def run(self, cell):
        exec(dedent(cell), self.variables)

    def value(self, expression="g(x)"):
        return eval(expression, self.variables).values[0]


@pytest.fixture
def notebook(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    yield Notebook()
    for name in [name for name in sys.modules if name.startswith("mylib")]:
        del sys.modules[name]


CLASS = "class A:\n k = 1\n def m(self): return self.k\nclass B(A): pass\nb = B()"
CHANGES = {  # a cell, an expression that is 1 after it, and a cell that makes the expression 2
    "global": ("k = 1", "k", "k = 2"),
    "comprehension": ("k = 1", "[k for _ in 'a'][0]", "k = 2"),
    "helper": ("def h(): return 1", "h()", "def h(): return 2"),
    "helper's helper": ("def i(): return 1\ndef h(n): return h(n - 1) if n else i()", "h(2)", "i = lambda: 2"),
    "shadowed builtin": ("", "abs(1)", "abs = lambda _: 2"),
    "code": ("def h(): return 1", "h()", "h.__code__ = (lambda: 2).__code__"),
    "default": ("def h(k=1): return k", "h()", "h.__defaults__ = (2,)"),
    "keyword default": ("def h(*, k=1): return k", "h()", "h.__kwdefaults__['k'] = 2"),
    "function attribute": ("def h(): pass\nh.k = 1", "h.k", "h.k = 2"),
    "closure": ("h = (lambda k: lambda: k)(1)", "h()", "h.__closure__[0].cell_contents = 2"),
    "partial": ("import functools\nk = 1\nh = functools.partial(lambda _: k, 0)", "h()", "k = 2"),
    "class": (CLASS, "A().m()", "class A:\n def m(self): return 2"),
    "class attribute": (CLASS, "b.m()", "A.k = 2"),
    "method": (CLASS, "b.m()", "A.m = lambda self: 2"),
    "override": (CLASS, "b.m()", "B.m = lambda self: 2"),
    "new attribute": (CLASS, "b.m()", "b.k = 2"),
    "bound method": (f"{CLASS}\nb.k = 1\nh = b.m", "h()", "b.k = 2"),
    "operator": ("k = 1\nclass A:\n def __len__(self): return k\na = A()", "len(a)", "k = 2"),
    "property": ("k = 1\nclass A:\n p = property(lambda _: k)\na = A()", "a.p", "k = 2"),
    "slot": ("class A:\n __slots__ = ['k']\na = A()\na.k = 1", "a.k", "a.k = 2"),
    "enum": ("import enum\nE = enum.Enum('E', {'A': 1})", "E.A.value", "E = enum.Enum('E', {'A': 2})"),
    "reflection": ("import types\na = types.SimpleNamespace(q=1)", "sum(vars(a).values())", "a.q = 2"),
    "format field": ("class A: q = 1", "int('{0.q}'.format(A))", "A.q = 2"),
    "bytearray": ("c = bytearray([1])", "c[0]", "c[0] = 2"),
    "decorator": ("from contextlib import *\nk = 1\nh = contextmanager(lambda: (yield k))", "next(h().gen)", "k = 2"),
    "nested item": ("c = {'a': [1]}", "c['a'][0]", "c['a'][0] = 2"),
    "shorter list": ("c = [2, 1]", "c[-1]", "c.pop()"),
    "set": ("c = {1}", "max(c)", "c.clear(); c.add(2)"),
    "table of functions": ("k = 1\nc = (lambda: k,)", "c[0]()", "k = 2"),
    "small array": ("w = np.ones(3)", "w[0]", "w += 1"),
    "large array": ("w = np.ones(9999)", "w[0]", "w = w + 1"),
    "sign of zero": ("k = -0.0", "1.5 + np.copysign(0.5, k)", "k = 0.0"),
}


@pytest.mark.sampled
@pytest.mark.parametrize("kind", CHANGES)
def test_a_change_causes_one_new_trace(notebook, kind):
    cell, expression, change = CHANGES[kind]
    notebook.run(f"{cell}\ng = sharded(lambda x: x + ({expression})).on(d)")
    assert [notebook.value(), notebook.value()] == [1, 1]
    notebook.run(change)
    assert [notebook.value(), notebook.value(), notebook.client.traced] == [2, 2, 2]


def test_a_program_follows_its_variables_and_its_sharded_functions(notebook):
    notebook.run("""
        k, n, f = 1, 1, sharded(lambda x, h: x + h())
        def h(): return k
        @client.program
        def g(x):
            for _ in range(n):
                x = f.on(d)(x, h)
            return x
    """)
    for cell, expected in [("", 1), ("n = 2", 2), ("k = 3", 6), ("f = sharded(lambda x, h: x - h())", -6)]:
        notebook.run(cell)
        assert notebook.value() == expected


def test_equal_values_and_unused_variables_keep_the_trace(notebook):
    notebook.run("""
        class Trainer:
            def __init__(self): self.rate, self.step = 0.5, 0
        t, k = Trainer(), 1000
        g = sharded(lambda x: x + t.rate + k).on(d)
    """)
    for _ in range(3):
        notebook.run("t.step += 1; t.rate = float('0.5'); k = int('1000'); other = object()")
        assert (notebook.value(), notebook.client.traced) == (1000.5, 1)


def test_functions_that_change_shared_state_do_not_invalidate_each_other(notebook):
    notebook.run("""
        n, log = 0, []
        def count(x):
            global n
            n += 1
            log.append(n)
            return x + n
        g, h = sharded(count).on(d), sharded(count).on(d)
    """)
    assert [notebook.value(call) for call in ["g(x)", "h(x)"] * 3] == [2, 3, 3, 4, 4, 5]
    notebook.run("n = 100")
    assert notebook.value() == 102


def test_an_earlier_program_keeps_its_own_copy_of_a_class(notebook):
    notebook.run("class A: k = 1\ng = sharded(lambda x: x + A.k).on(d)\ng(x)")
    (earlier,) = notebook.client._traces.values()
    notebook.run("A.k = 2\ng(x)")
    assert notebook.client._submit(earlier.registered, [notebook.variables["x"]])[0].values == 1


IN_PLACE = {  # a value of n items, an expression that is 1, and a statement that makes the expression 2
    "array": ("np.ones(n)", "w[-1]", "w[-1] = 2"),
    "transposed": ("np.ones((n, 2)).T", "w[1, -1]", "w[1, -1] = 2"),
    "read-only view": ("np.broadcast_to(v := np.ones(n), (2, n))", "w[1, -1]", "v[-1] = 2"),
    "dates": ("np.ones(n, 'M8[s]')", "w.view('i8')[-1]", "w[-1] = 2"),
    "mask": ("np.ma.array(np.ones(n), mask=np.zeros(n))", "1 + w.mask[-1]", "w[-1] = np.ma.masked"),
    "objects": ("np.array([{0: 1} for _ in range(n)])", "w[-1][0]", "w[-1][0] = 2"),
    "mapped file": ("np.memmap('w', 'f8', 'w+', shape=n)", "1 + w[-1]", "w[-1] = 1"),
    "bytearray": ("bytearray([1] * n)", "w[-1]", "w[-1] = 2"),
    "array.array": ("__import__('array').array('d', [1] * n)", "w[-1]", "w[-1] = 2"),
    "list": ("[1] * n", "w[-1]", "w[-1] = 2"),
    "nested": ("tuple([1] for _ in range(n))", "w[-1][0]", "w[-1][0] = 2"),
    "dict": ("dict.fromkeys(range(n), 1)", "w[0]", "w[0] = 2"),
    "set": ("{1, *range(-n, 0)}", "max(w)", "w ^= {1, 2}"),
}


@pytest.mark.parametrize("size", [1, 5000])
@pytest.mark.parametrize("kind", IN_PLACE)
def test_a_change_in_place_is_seen_at_any_size(notebook, kind, size):
    value, expression, change = IN_PLACE[kind]
    notebook.run(f"n = {size}\nw = {value}\ng = sharded(lambda x: x + ({expression})).on(d)")
    assert [notebook.value(), notebook.value()] == [1, 1]
    notebook.run(change)
    assert [notebook.value(), notebook.value(), notebook.client.traced] == [2, 2, 2]


@pytest.mark.parametrize(
    ("value", "change"),
    [
        ("torch.ones(5000)", "w.numpy()[-1] = 2"),
        ("torch.nn.Parameter(torch.ones(5000, 2, dtype=torch.bfloat16)[:, 0])", "w.data[-1] = 2"),
        ("torch.ones(5000).to_sparse()", "w.values()[-1] = 2"),
    ],
)
def test_a_change_of_a_tensor_is_seen(notebook, value, change):
    notebook.variables["torch"] = pytest.importorskip("torch")
    notebook.run(f"w = {value}\ng = sharded(lambda x: x + w.to_dense()[-1].item()).on(d)")
    assert [notebook.value(), notebook.value()] == [1, 1]
    notebook.run(change)
    assert [notebook.value(), notebook.value(), notebook.client.traced] == [2, 2, 2]


@pytest.mark.parametrize(
    ("top", "inside", "call"),
    [
        ("import mylib.a", "pass", "mylib.a.f()"),
        ("from mylib.a import f", "pass", "f()"),
        ("", "import mylib.a", "mylib.a.f()"),
        ("", "from mylib import a", "a.f()"),
        ("", "from mylib.a import f", "f()"),
        ("", "import mylib_flat", "mylib_flat.f()"),
    ],
)
def test_modules_of_the_working_directory_are_sent_again_after_a_reload(notebook, tmp_path, top, inside, call):
    (tmp_path / "mylib").mkdir()
    (tmp_path / "mylib/__init__.py").write_text("")
    (tmp_path / "mylib/a.py").write_text("import mylib\ndef f():\n    from . import b\n    return b.K\n")
    (tmp_path / "mylib/b.py").write_text("K = 1")
    (tmp_path / "mylib_flat.py").write_text("def f():\n    from mylib.b import K\n    return K\n")
    importlib.invalidate_caches()
    notebook.run(f"{top}\ndef g(x):\n {inside}\n return x + {call}\ng = sharded(g, like=np.copy).on(d)")
    assert notebook.value() == 1
    (tmp_path / "mylib/b.py").write_text("K = 20")
    importlib.reload(sys.modules["mylib.b"])
    assert [notebook.value(), notebook.value(), notebook.client.traced] == [20, 20, 2]


def test_a_module_that_the_client_cannot_import_is_named(notebook, tmp_path):
    (tmp_path / "mylib.py").write_text("1 / 0")
    importlib.invalidate_caches()
    with pytest.raises(ArgumentError, match=r"must import mylib .* ZeroDivisionError"):
        notebook.run("def g(x):\n import mylib\nsharded(g, like=np.copy).on(d)(x)")

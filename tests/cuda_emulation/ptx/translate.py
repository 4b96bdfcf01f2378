"""Compile one kernel of a PTX module to a shared library for the host: `translate.py MODULE KERNEL LIBRARY`.

The library exports `launch`, `argument_sizes`, `sleeps` and `suspend`; see `library/kernels.cpp`.
"""

import fcntl
import os
import re
import subprocess
import sys

import syntax
from instructions import Instruction, integer_type

GCC = ["gcc", "-xc", "-", "-w", "-O1", "-fwrapv", "-fno-strict-aliasing", "-ffp-contract=off", "-shared", "-fPIC"]
DYNAMIC_SHARED = 1 << 16  # the offset of dynamic shared memory
BUILT_IN = {
    f"%{name}.{axis}": f"{name}[{n}]" for name in ("tid", "ntid", "ctaid", "nctaid") for n, axis in enumerate("xyz")
}
BUILT_IN |= {"%laneid": "(thread % WARP)", "WARP_SZ": "WARP", "%globaltimer": "nanoseconds()", "_": "discarded"}


def identifier(name):
    return "ptx_" + re.sub(r"\W", "_", name)


def literal(text):
    """Return the bits of a PTX number as a C constant. Floats are written as their bits, after 0f or 0d."""
    return f"(u64){re.sub(r'^0[fFdD](?=[0-9a-fA-F]{8})', '0x', text).rstrip('U')}ull"


class ModuleWriter:
    """Collects the C definitions of a module's variables, and of those functions that are needed."""

    def __init__(self, text):
        variables, self.functions = syntax.module(text)
        self.symbols, self.definitions, self.written, self._shared_end = dict(BUILT_IN), [], {}, 0
        for each in variables:
            self.declare(each)

    def declare(self, variable):
        name = identifier(variable.name)
        if variable.space == "shared":
            self.symbols[variable.name] = str(self._shared_end if variable.count else DYNAMIC_SHARED)
            self._shared_end += -(-syntax.nbytes(variable) // 16) * 16
            return
        values = ", ".join(map(literal, variable.initial or ["0"]))
        self.definitions.append(
            f"static _Alignas(16) {integer_type(variable.type)} {name}[{variable.count}] = {{{values}}};"
        )
        self.symbols[variable.name] = f"(u64){name}"

    def need(self, name):
        """Define a function after those that it calls, and return its writer."""
        if name not in self.written:
            self.written[name] = FunctionWriter(self, self.functions[name])
            self.definitions.append(self.written[name].to_c())
        return self.written[name]

    def library(self, kernel):
        """Return the C source of the library for `kernel`."""
        name, writer = identifier(kernel), self.need(kernel)
        sizes = [*map(syntax.nbytes, self.functions[kernel].parameters), 0]
        state = f"sizeof(struct {name}_state)" if writer.pauses else 0
        exports = [
            f"const int argument_sizes[] = {{{', '.join(map(str, sizes))}}};",
            f"const int sleeps = {int('nanosleep_here' in ''.join(self.definitions))};",
            f"void launch(u32* dimensions, char** arguments) {{ run_grid({name}, {state}, dimensions, arguments); }}",
        ]
        return "\n".join(['#include "runtime.h"', *self.definitions, *exports])


class FunctionWriter:
    """Translates one function. Its registers and local variables are the fields of a struct.

    At a barrier, the C function returns. It jumps back to that place when it is called again with the same struct.
    """

    def __init__(self, module, function):
        self.module, self.function, self.fields, self.pauses = module, function, [], 0
        parameters = {each.name: f"(u64)arguments[{number}]" for number, each in enumerate(function.parameters)}
        self.scopes = [module.symbols, parameters]
        self.mentioned = set(re.findall(r"[%\w$]+", " ".join(function.statements)))

    label = staticmethod(identifier)

    def resolve(self, operand):
        """Return the C expression for the raw bits of a register, constant or address."""
        if operand.startswith("!"):
            return f"(!{self.resolve(operand[1:])})"
        if re.match(r"-?\d", operand):
            return literal(operand)
        for scope in reversed(self.scopes):
            if operand in scope:
                return scope[operand]
        raise NotImplementedError(f"the emulation does not know the operand `{operand}`")

    def pause(self, barrier):
        if not self.function.is_kernel:
            raise NotImplementedError(f"the emulation does not support a barrier in the function {self.function.name}")
        self.pauses += 1
        return f"r->resume_at = {self.pauses}; return {barrier}; resume_{self.pauses}:;"

    def call(self, callee, arguments):
        if callee not in self.module.functions:
            return f'fail("call of {callee}");'
        self.module.need(callee)
        return f"{identifier(callee)}(NULL, (char*[]){{{', '.join(f'(char*){self.resolve(a)}' for a in arguments)}}});"

    def _field(self, declaration):
        self.fields.append(declaration.format(name := f"v{len(self.fields)}"))
        return f"r->{name}"

    def _declare(self, statement):
        if statement.startswith(".reg"):
            for each in syntax.items(re.sub(r"\.reg\s*\.\w+", "", statement)):
                stem, _, count = each.rstrip(">").partition("<")
                names = [f"{stem}{number}" for number in range(int(count))] if count else [stem]
                self.scopes[-1] |= {name: self._field("u64 {};") for name in names if name in self.mentioned}
        elif (variable := syntax.variable(statement)).space == "shared":
            self.module.declare(variable)
        else:
            self.scopes[-1][variable.name] = "(u64)" + self._field(
                f"_Alignas(16) char {{}}[{syntax.nbytes(variable)}];"
            )

    def _lines(self):
        for statement in filter(None, self.function.statements):
            if statement == "{":
                self.scopes.append({})
            elif statement == "}":
                self.scopes.pop()
            elif statement.endswith(":"):
                yield f"{self.label(statement[:-1])}:;"
            elif statement.startswith("."):
                self._declare(statement)
            else:
                guard, text = re.fullmatch(r"(?:@(\S+) )?(.*)", statement).groups()
                yield f"{f'if ({self.resolve(guard)})' if guard else ''} {{ {Instruction(text, self).to_c()} }}"

    def to_c(self):
        name, lines = identifier(self.function.name), [*self._lines()]
        cases = " ".join(f"case {number}: goto resume_{number};" for number in range(1, self.pauses + 1))
        start = f"*r = state; switch (r->resume_at) {{ {cases} }}" if self.pauses else "own, *r = &own;"
        head = [
            f"struct {name}_state {{ _Alignas(64) int resume_at; {' '.join(self.fields)} }};",
            f"static enum Stop {name}(void* state, char** arguments) {{",
            f"u64 discarded; struct {name}_state {start}",
        ]
        return "\n".join([*head, *lines, "return EXITED; }"])


def main(module, kernel, library):
    with open(module) as file:
        fcntl.flock(file, fcntl.LOCK_EX)  # all ranks need the kernel at once, and one compiles it
        if not os.path.exists(library):
            source, draft = ModuleWriter(file.read()).library(kernel), f"{library}.new"
            subprocess.run([*GCC, f"-I{sys.path[0]}", "-o", draft, "-lm"], input=source, text=True, check=True)
            os.rename(draft, library)


if __name__ == "__main__":
    main(*sys.argv[1:])

"""Split PTX text into variables, functions and statements."""

import re
from collections import namedtuple

Variable = namedtuple("Variable", "space type name count initial")  # `count` is 0 for an array without a size
Function = namedtuple("Function", "name is_kernel parameters statements")  # a return value is the first parameter

IGNORED = re.compile(r"//.*|^\s*\.(version|target|address_size|loc|file)\b.*|\.pragma[^;]*;|\0", re.M)
DECLARATION = re.compile(r"[^;{=]*(?:=[^;]*;|[;{])")
SIGNATURE = re.compile(r"\.(entry|func)\s*(?:\(([^)]*)\))?\s*([\w$]+)\s*(?:\(([^)]*)\))?")
STATEMENT = re.compile(r"\s*([{}]|[\w$]+:(?!:)|[^;]+;)")
TYPE = re.compile(r"[usbf](8|16|32|64)|bf16|pred")


def width(kind):
    """Return the number of bits of a PTX type, such as "u32"."""
    return 8 if kind == "pred" else int(kind.lstrip("usbf"))


def nbytes(variable):
    return variable.count * width(variable.type) // 8


def items(text):
    """Split at the commas that are outside braces and parentheses."""
    return [each.strip() for each in re.findall(r"(?:\{[^}]*\}|\([^)]*\)|[^,])+", text or "") if each.strip()]


def variable(text):
    """Parse a declaration such as ".shared .align 8 .b8 part[2048]"."""
    declared, _, initial = text.partition("=")
    words = re.findall(r"\.(\w+)", declared)
    space = next(word for word in words if word in ("param", "local", "shared", "global", "const"))
    name, count = re.search(r"([\w$%]+)(?:\[(\d*)\])?\s*$", declared).groups()
    count = 1 if count is None else int(count or 0)
    return Variable(space, next(filter(TYPE.fullmatch, words)), name, count, items(initial.strip().strip("{}")))


def module(text):
    """Return a module's variables, and its functions by name."""
    text, position, variables, functions = IGNORED.sub("", text), 0, [], {}
    while found := DECLARATION.match(text, position):
        position, signature = found.end(), SIGNATURE.search(found[0])
        if found[0].endswith("{"):
            statements, position = _body(text, position)
            kind, result, name, parameters = signature.groups()
            functions[name] = Function(
                name, kind == "entry", [*map(variable, items(result) + items(parameters))], statements
            )
        elif not signature:
            variables.append(variable(found[0][:-1]))
    return variables, functions


def _body(text, position):
    """Return the statements, labels and braces up to the closing brace of a function, and the position after it."""
    statements, depth = [], 1
    while depth:
        found = STATEMENT.match(text, position)
        statements.append(" ".join(found[1].rstrip(";").split()))
        position, depth = found.end(), depth + {"{": 1, "}": -1}.get(found[1], 0)
    return statements[:-1], position

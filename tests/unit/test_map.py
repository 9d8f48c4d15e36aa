"""The package has the layers that `docs/design.md` describes: a layer imports only from those below it."""

from __future__ import annotations

import ast
from collections import Counter
from collections.abc import Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

import pytest

PACKAGE: Final = Path(__file__).parents[2] / "smtpraft"
FILES_MAX: Final = 25

BOTTOM: Final = {"types", "errors", "versions", "features", "mail", "compiled", "runtime", "keyfiles"}
LIBRARY: Final = {"consensus", "storage", "cluster", "fastlog", "config", *BOTTOM}

# The packages that each top-level package may import. Every package must be listed here.
MAY_IMPORT: Final = {
    "cli": {
        "rules",
        *("bench", "demo", "node", "client", "simulator", "filters", "acme", "service", "version"),
        *("smtp", "delivery", "admin", "logins", "recipients", "tls", "dkim", "dns", "spool", *LIBRARY),
    },
    "bench": {"demo", "client", "spool", "version", *LIBRARY},
    "demo": {"client", "delivery", "version", *LIBRARY},
    "node": {
        "rules",
        "acme",
        "limits",
        "history",
        "service",
        *("client", "smtp", "delivery", "admin", "logins", "recipients", "tls", "dkim", "spool", "version"),
        "dns",
        *LIBRARY,
    },
    "client": {"keyfiles"},
    "simulator": {
        "rules",
        "node",
        "limits",
        "smtp",
        "delivery",
        "admin",
        "service",
        "dkim",
        "spool",
        "version",
        *LIBRARY,
    },
    "smtp": {
        "rules",
        "filters",
        "history",
        "limits",
        "logins",
        "recipients",
        "tls",
        "dkim",
        "spool",
        "version",
        *LIBRARY,
    },
    "delivery": {"tls", "dns", "spool", "version", *LIBRARY},
    "filters": {"dkim", "dns", "version", *LIBRARY},
    "admin": {"rules", "history", "service", "dkim", "logins", "recipients", "tls", "spool", "version", *LIBRARY},
    "service": {"dkim", "dns", "tls", "spool", "version", *LIBRARY},
    "rules": {"dkim", "spool", *LIBRARY},
    "logins": {"spool", *LIBRARY},
    "recipients": {"spool", *LIBRARY},
    "acme": {"tls", "version", *LIBRARY},
    "history": {"spool", *LIBRARY},
    "limits": LIBRARY,
    "tls": LIBRARY,
    "dns": LIBRARY,
    "dkim": {"config", *BOTTOM},
    "spool": LIBRARY,
    "cluster": {"version", *LIBRARY} - {"cluster"},
    "consensus": {"fastlog", *BOTTOM},
    "storage": {"fastlog", *BOTTOM},
    "fastlog": {"errors", "compiled"},
    "config": BOTTOM,
    "types": set(),
    "errors": set(),
    "features": set(),
    "versions": {"errors"},
    "mail": {"compiled"},
    "version": {"compiled"},
    "compiled": set(),
    "runtime": {"errors", "compiled", "version"},
    "keyfiles": set(),
}

CLUSTER_LAYERS: Final = (
    "base",
    "network",
    "state",
    "commands",
    "membership",
    "snapshot",
    "upkeep",
    "healing",
    "replication",
    "operations",
)
"""The folders of `cluster/`, from the bottom up. Its own modules stand above all of them."""

# Top-level modules that count as part of another package.
PART_OF: Final = {
    "__init__": "version",
    "_version": "version",
    "__main__": "cli",
    "_fastcodec": "fastlog",
    "_fastlog": "fastlog",
    "_formats": "fastlog",
    "_logformat": "fastlog",
    "_purecodec": "fastlog",
    "_purelog": "fastlog",
}


def sources() -> list[Path]:
    return sorted([*PACKAGE.rglob("*.py"), *PACKAGE.rglob("*.pyi"), *PACKAGE.rglob("*.pyx"), *PACKAGE.rglob("*.pxi")])


class Outline(NamedTuple):
    """The facts about a source file that the tests check."""

    docstring: str | None
    imports: list[ast.Import | ast.ImportFrom]
    classes: list[str]
    """The names of the public classes, except protocols."""


@cache
def outline(path: Path) -> Outline:
    tree = ast.parse(path.read_text(), str(path))
    return Outline(
        ast.get_docstring(tree),
        list(imports_below(tree)),
        [
            node.name
            for node in tree.body
            if isinstance(node, ast.ClassDef) and node.name[0] != "_" and "Protocol" not in map(ast.unparse, node.bases)
        ],
    )


def imports_below(parent: ast.AST) -> Iterator[ast.Import | ast.ImportFrom]:
    for node in ast.iter_child_nodes(parent):
        if isinstance(node, ast.Import | ast.ImportFrom):
            yield node
        elif not isinstance(node, ast.expr):  # no expression holds a statement
            yield from imports_below(node)


def package_of(module: str) -> str:
    """Return the top-level package of a dotted name below `smtpraft`; "" stands for `smtpraft` itself."""
    name = module.partition(".")[0] or "__init__"
    return PART_OF.get(name, name)


def imported(path: Path) -> Iterator[tuple[int, str]]:
    """Yield (line, module) for each import from `smtpraft`, at any depth; `smtpraft.a.b` is given as `a.b`."""
    for node in outline(path).imports:
        match node:
            case ast.Import(names=names):
                found = [alias.name for alias in names]
            case ast.ImportFrom(module=str(module), names=names, level=0):
                # `from smtpraft import fastlog` names a module; `from smtpraft import __version__` does not.
                in_package = module == "smtpraft"
                found = [f"smtpraft.{a.name}" if in_package and a.name != "__version__" else module for a in names]
            case ast.ImportFrom():
                pytest.fail(f"{path}:{node.lineno}: say where a relative import comes from")
            case _:
                continue
        for name in found:
            top, _, rest = name.partition(".")
            if top == "smtpraft":
                yield node.lineno, rest


def python_sources() -> list[Path]:
    return [path for path in sources() if path.suffix in (".py", ".pyi")]


def test_imports_point_to_lower_layers_only() -> None:
    wrong = []
    for path in python_sources():
        package = package_of(path.relative_to(PACKAGE).with_suffix("").as_posix().replace("/", "."))
        for line, module in imported(path):
            target = package_of(module)
            if target != package and target not in MAY_IMPORT.get(package, set()):
                wrong.append(f"{path.relative_to(PACKAGE.parent)}:{line}: {package} imports {module or 'smtpraft'}")
    assert wrong == []


def test_the_folders_of_cluster_are_layers() -> None:
    def layer(module: str) -> int:
        folder = [*module.split("."), ""][1]
        return CLUSTER_LAYERS.index(folder) if folder in CLUSTER_LAYERS else len(CLUSTER_LAYERS)

    assert {path.parent.name for path in PACKAGE.glob("cluster/*/__init__.py")} == set(CLUSTER_LAYERS)
    upwards = [
        f"{path.relative_to(PACKAGE)}:{line}: {module}"
        for path in PACKAGE.glob("cluster/*/*.py")
        for line, module in imported(path)
        if package_of(module) == "cluster" and layer(module) > CLUSTER_LAYERS.index(path.parent.name)
    ]
    assert upwards == []


def test_every_package_is_in_the_import_table() -> None:
    packages = {package_of(path.relative_to(PACKAGE).parts[0].partition(".")[0]) for path in sources()}
    assert packages - set(MAY_IMPORT) == set()


def test_private_modules_are_imported_only_within_their_package() -> None:
    """A module with a leading underscore is imported only within its package; other packages use `fastlog`."""
    wrong = []
    for path in python_sources():
        home = path.relative_to(PACKAGE).with_suffix("").parts
        for line, module in imported(path):
            *parents, last = module.split(".")
            if last in ("_version", "__main__", "") or not last.startswith("_"):
                continue
            package = package_of(module) if not parents else parents[0]
            if package_of(home[0]) != package:
                wrong.append(f"{path.relative_to(PACKAGE.parent)}:{line}: {module}")
    assert wrong == []


def test_no_folder_has_too_many_files() -> None:
    folders = Counter(path.parent.relative_to(PACKAGE.parent).as_posix() for path in sources())
    assert {name: count for name, count in folders.items() if count > FILES_MAX} == {}


def test_every_folder_of_the_unit_tests_is_a_folder_of_the_package() -> None:
    unit = Path(__file__).parent
    folders = {path.parent.relative_to(unit) for path in unit.rglob("*.py")}
    assert folders - {path.parent.relative_to(PACKAGE) for path in sources()} == set()


def test_every_module_says_what_it_is_for() -> None:
    """Also, only `fastlog.py` may use a star import."""
    for path in python_sources():
        if path.suffix == ".py":
            assert outline(path).docstring, path
        for node in outline(path).imports:
            if isinstance(node, ast.ImportFrom) and any(alias.name == "*" for alias in node.names):
                assert path.name == "fastlog.py", f"{path}: a star hides where names come from"


def test_a_class_name_has_one_meaning() -> None:
    """A protocol may have the name of the class that fulfils it. Three names are released in two packages each."""
    names = Counter(name for path in PACKAGE.rglob("*.py") for name in outline(path).classes)
    assert {name for name, count in names.items() if count > 1} == {"Config", "HardState", "PeerStatus"}


def test_no_modules_import_each_other_in_a_circle() -> None:
    names = {".".join(path.relative_to(PACKAGE).with_suffix("").parts): path for path in sources()}
    imports = {name: needed(path, names) - {name} for name, path in names.items() if path.suffix == ".py"}
    in_circles = set(imports)
    while True:
        wanted = {needs for name in in_circles for needs in imports[name]}
        left = {name for name in in_circles & wanted if imports[name] & in_circles}
        if left == in_circles:
            break
        in_circles = left
    assert in_circles == set()


def needed(path: Path, names: Mapping[str, Path]) -> set[str]:
    """Return the `smtpraft` modules that a file imports, including imports in functions and for type checking."""
    found = set()
    for node in outline(path).imports:
        if isinstance(node, ast.Import):
            found |= {each.name.removeprefix("smtpraft.") for each in node.names if each.name.startswith("smtpraft.")}
        elif isinstance(node, ast.ImportFrom) and str(node.module).startswith("smtpraft"):
            module = str(node.module).removeprefix("smtpraft").removeprefix(".")
            for alias in node.names:
                inner = f"{module}.{alias.name}".removeprefix(".")
                found.add(inner if inner in names else module)
    return found & set(names)

"""Builds the extensions, the man page and the completions, and adds the manual. Static metadata is in pyproject.toml.

SMTPRAFT_NO_EXTENSIONS=1       builds pure Python only.
SMTPRAFT_REQUIRE_EXTENSIONS=1  makes a compiler failure an error; without it, the build falls back to pure Python.
SMTPRAFT_ABI3=1                builds one wheel for CPython 3.12 and later, which creates Python objects more slowly.

If the tree holds modules that were compiled in place from the same sources by the same Python, they are reused.
"""

from __future__ import annotations

import itertools
import json
import multiprocessing
import os
import platform
import shutil
import sys
import sysconfig
from functools import cache, partial
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext
from setuptools.command.build_py import build_py
from setuptools.errors import CCompilerError, ExecError, PlatformError

sys.path.insert(0, str(Path(__file__).resolve().parent))
try:
    from release import building
    from release.documents import FOLDER, documents
    from release.parts import EXTENSIONS, plain_modules
finally:
    del sys.path[0]

# For compiled .py modules. `annotation_typing` is off: annotations are for mypy, where `int` is an unbounded
# integer. `overflowcheck` makes a value that exceeds 64 bits an error instead of wrapping.
CORE_DIRECTIVES = {"annotation_typing": False, "overflowcheck": True, "initializedcheck": False}
# For messages.py, whose objects are created many times per turn and never form cycles: use a free list, and skip
# garbage collection. These are class directives, which Cython ignores in a .pxd.
MESSAGES_DIRECTIVES = CORE_DIRECTIVES | {"freelist": 64, "no_gc": True}
ABI3 = 0x030C0000  # the first version with the full buffer protocol and vectorcall in the limited API


def asked_for(name: str) -> bool:
    return os.environ.get(name, "0") not in ("", "0")


# The SHA-256 of each source of an in-place build. tests/conftest.py refuses to test stale modules.
MADE_OF = Path("build", "compiled-from.json")
SOURCE_SUFFIXES = (".pyx", ".pxi", ".pxd", ".h")
# Read before the compile, so that an edit during it makes the modules stale.
SOURCES = building.digests(
    sorted(path for suffix in SOURCE_SUFFIXES for path in Path("smtpraft").rglob(f"*{suffix}"))
    + [Path(*name.split(".")).with_suffix(".py") for name in sorted(plain_modules())]
)
OPTIONS = building.digests([Path("setup.py"), Path("release", "parts.py")])

JOBS = building.jobs_count()
METADATA = {"egg_info", "dist_info", "sdist"}

REQUIRED = asked_for("SMTPRAFT_REQUIRE_EXTENSIONS")


def recipe() -> dict[str, object]:
    from Cython import __version__

    return building.recipe_of(SOURCES | OPTIONS, __version__)


@cache
def reused() -> dict[str, Path]:
    return building.reusable(recipe())


class BuildExtensions(build_ext):
    """Compiles on all cores, or copies the modules of an equal in-place build. Reports its progress."""

    def finalize_options(self) -> None:
        """Default to as many parallel jobs as the machine allows."""
        super().finalize_options()
        self.parallel = self.parallel or JOBS
        self._count = itertools.count(1)
        self._has_failed = False

    def run(self) -> None:
        """Compile all extensions. For an in-place build, also record what they were made of."""
        self.extensions.sort(key=lambda ext: -Path(ext.sources[0]).stat().st_size)  # so that no long job starts last
        super().run()
        if self.inplace or self.editable_mode:
            MADE_OF.parent.mkdir(exist_ok=True)
            MADE_OF.write_text(json.dumps(SOURCES, indent=1))
            if not self._has_failed:  # else an older module may still be in place
                building.record(recipe(), {ext.name: Path(self.get_ext_filename(ext.name)) for ext in self.extensions})

    def build_extension(self, ext: Extension) -> None:
        """Compile or copy one extension, and explain a failure if the extensions are required."""
        if ext.name in reused():
            target = Path(self.get_ext_fullpath(ext.name))
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(reused()[ext.name], target)
            return
        try:
            super().build_extension(ext)
        except (CCompilerError, ExecError, PlatformError) as error:
            self._has_failed = True
            if REQUIRED:
                raise SystemExit(
                    f"\n{ext.name} cannot be compiled: {error}\n"
                    "Install a C compiler and the headers of this Python (Debian: apt-get install gcc python3-dev),\n"
                    "or set SMTPRAFT_NO_EXTENSIONS=1 instead of SMTPRAFT_REQUIRE_EXTENSIONS=1: correct, but slow.\n"
                ) from None
            raise  # setuptools warns, and goes on without it
        building.report(f"compiled {next(self._count)} of {len(self.extensions)} modules")


class BuildPackage(build_py):
    """Adds the manual to the package. An editable installation reads it in the source tree."""

    def run(self) -> None:
        """Copy the modules and their data, then the manual."""
        # An earlier build may have left other pages, or a compiled module that would hide today's source.
        shutil.rmtree(Path(self.build_lib, "smtpraft"), ignore_errors=True)
        super().run()
        if not self.editable_mode:
            folder = Path(self.build_lib, FOLDER)
            for name in documents():
                (folder / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(name, folder / name)


def extensions() -> list[Extension]:
    if asked_for("SMTPRAFT_NO_EXTENSIONS") or platform.python_implementation() != "CPython":
        if REQUIRED:
            raise SystemExit("SMTPRAFT_REQUIRE_EXTENSIONS is set, but this build has no extensions")
        return []
    try:
        from Cython.Build import cythonize
        from Cython.Compiler.Options import get_directive_defaults
    except ModuleNotFoundError:
        raise SystemExit(
            "Cython is missing: build with `pip wheel .`, which brings it, or install Cython>=3.2"
        ) from None

    limited = [("Py_LIMITED_API", hex(ABI3))] if asked_for("SMTPRAFT_ABI3") else []
    wanted = [
        Extension(
            part.name,
            [f"{part.name.replace('.', '/')}.pyx"],
            depends=list(part.includes),
            # -g0: debugging symbols are most of the file, and hold the path of the build.
            extra_compile_args=[part.optimisation, "-fno-strict-aliasing", "-g0"],
            define_macros=limited,
        )
        for part in EXTENSIONS
        if part.in_limited_api or not limited
    ]
    core = [
        Extension(
            name,
            [f"{name.replace('.', '/')}.py"],
            # The driver and delivery wait for memory, not for instructions: -Os is as fast there, and smaller.
            extra_compile_args=[
                "-Os" if name.startswith(("smtpraft.cluster.", "smtpraft.delivery.")) else "-O2",
                "-fno-strict-aliasing",
                "-g0",
            ],
        )
        for name in plain_modules()
        if not limited
    ]
    if METADATA & set(sys.argv):
        return wanted + core  # pip asks for these before it builds: Cython would do all its work three times
    if reused():
        building.report("compiled modules are up to date")
        return finished(wanted + core, abi3=bool(limited))
    building.report(f"compiling {len(wanted + core)} modules, {JOBS} at a time; this takes some minutes")
    # Use worker processes only with fork: any other start method would run this file again.
    workers = JOBS if multiprocessing.get_start_method() == "fork" else 0
    # force: a .c file from another version of Cython or of the source must never be compiled.
    translate = partial(cythonize, force=True, language_level=3, nthreads=workers)
    built: list[Extension] = translate(wanted)
    get_directive_defaults().update(freelist=0, no_gc=False)  # registers them as module-level directives
    for is_messages, given in ((True, MESSAGES_DIRECTIVES), (False, CORE_DIRECTIVES)):
        some = [extension for extension in core if extension.name.endswith(".messages") == is_messages]
        built += translate(some, build_dir="build/core", compiler_directives=given)
    return finished(built, abi3=bool(limited))


def finished(built: list[Extension], *, abi3: bool) -> list[Extension]:
    for extension in built:
        extension.optional = not REQUIRED  # cythonize() would drop this if it were set earlier
        extension.py_limited_api = abi3
    return built


def grammar_files() -> list[tuple[str, list[str]]]:
    """Write the manual page and the shell completions, and return them as `data_files`."""
    sys.path.insert(0, str(Path(__file__).resolve().parent))
    try:
        from smtpraft.cli.entry import build_parser
        from smtpraft.cli.reference import (
            completion,
            manual,  # stdlib only: the build has nothing else
        )
    finally:
        del sys.path[0]
    parser = build_parser()
    share = Path("build", "share")
    files = {
        "man/man1/smtpraft.1": manual.page(parser),
        "bash-completion/completions/smtpraft": completion.script(parser, "bash"),
        "zsh/site-functions/_smtpraft": completion.script(parser, "zsh"),
        "fish/vendor_completions.d/smtpraft.fish": completion.script(parser, "fish"),
    }
    for name, text in files.items():
        path = share / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    return [(f"share/{Path(name).parent}", [str(share / name)]) for name in files]


# pip would go on to compile google-re2, and fail with pages of the compiler's errors.
if "musl" in (sysconfig.get_config_var("HOST_GNU_TYPE") or "") and not Path("/usr/include/re2/re2.h").exists():
    raise SystemExit(
        "smtpraft needs google-re2, which has no wheel for Alpine and other systems with musl. Use a system with "
        "glibc, such as Debian, or the image that deploy/docker/Dockerfile builds."
    )

setup(
    ext_modules=extensions(),
    cmdclass={"build_ext": BuildExtensions, "build_py": BuildPackage},
    data_files=grammar_files(),
    options={"bdist_wheel": {"py_limited_api": "cp312"}} if asked_for("SMTPRAFT_ABI3") else {},
)

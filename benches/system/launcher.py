"""Runs a build as its Debian package would: on the package's Python, and `sendmail` through the package's launcher.

An editable installation starts more slowly.
"""

import subprocess
import sys
from pathlib import Path
from typing import Final

_ROOT: Final = Path(__file__).resolve().parents[2]
_DEBIAN_PYTHON: Final = "/usr/bin/python3"
_OWN_PYTHON: Final = "/usr/bin/smtpraft-python"
_LIBRARY: Final = "/usr/lib/smtpraft"
_WHERE: Final = "import smtpraft, sysconfig; print(*smtpraft.__path__, sysconfig.get_path('platlib'), sep='\\n')"
_MAIN: Final = "import sys\n\nfrom smtpraft.cli import main\n\nsys.exit(main())\n"
_RUNS_ON: Final = "import sys; print(sys.implementation.cache_tag)"
_ITS_PROGRAM: Final = "from release.deb import PROGRAM; print(PROGRAM, end='')"


def python_of(program: Path) -> Path | None:
    """Return the interpreter of the `smtpraft` executable `program`, or None unless it is in a virtual environment."""
    folder = program.resolve().parent
    return folder / "python" if (folder.parent / "pyvenv.cfg").exists() else None


def is_running(python: Path) -> bool:
    """True if this process runs on the interpreter that the command `python` starts."""
    return Path(sys.executable).samefile(_ask(python, "import sys; print(sys.executable, end='')"))


def on_python(program: Path, python: Path, directory: Path) -> Path:
    """Return an executable that runs `program`'s modules on `python`, from a new virtual environment in `directory`.

    A `program` that is in no virtual environment, such as an installed package's, is returned as it is.
    """
    if (own := python_of(program)) is None:
        return program
    subprocess.run([python.resolve(), "-m", "venv", "--without-pip", directory], check=True)
    (library,) = directory.glob("lib/*/site-packages")
    _link_modules(own, library)
    moved = directory / "bin/smtpraft"
    moved.write_text(f"#!{moved.with_name('python')}\n{_MAIN}")
    moved.chmod(0o755)
    return moved


def sendmail_of(program: Path, directory: Path) -> list[str]:
    """Return the command for `program`'s `sendmail`. `directory` gets its launcher, and links to its modules."""
    if (python := python_of(program)) is None:
        return [str(program), "sendmail"]  # such as an installed package
    library = directory / "library"
    library.mkdir(parents=True)
    package = _link_modules(python, library)
    tree = package.parent if (package.parent / "release/deb.py").exists() else _ROOT  # a release has its own launcher
    text = _ask(python, f"import sys; sys.path.insert(0, {str(tree)!r}); {_ITS_PROGRAM}")
    if _OWN_PYTHON in text:  # that interpreter finds the library by itself
        text = text.replace("import sys\n", f"import sys\nsys.path.insert(0, {_LIBRARY!r})\n")
    assert _LIBRARY in text
    text = text.replace(_LIBRARY, str(library))  # first, because the package's interpreter is in that folder
    if _OWN_PYTHON in text:
        text = text.replace(_OWN_PYTHON, str(python.resolve()))
    elif not Path(_DEBIAN_PYTHON).exists() or _ask(Path(_DEBIAN_PYTHON), _RUNS_ON) != _ask(python, _RUNS_ON):
        text = text.replace(_DEBIAN_PYTHON, str(python.resolve()))
    _ask(python, f"import compileall; compileall.compile_dir({str(package)!r}, quiet=1)")  # as the package does
    sendmail = directory / "sendmail"
    sendmail.write_text(text)
    sendmail.chmod(0o755)
    return [str(sendmail)]


def _link_modules(python: Path, library: Path) -> Path:
    """Link smtpraft and the other modules of `python`'s environment into `library`; return smtpraft's path."""
    package, dependencies = (Path(line).resolve() for line in _ask(python, _WHERE).splitlines())
    for each in {path.name: path for path in (*dependencies.iterdir(), package)}.values():
        if each.suffix != ".pth":  # the hook of an editable installation, which the link replaces
            (library / each.name).symlink_to(each)
    return package


def _ask(python: Path, code: str) -> str:
    return subprocess.run([python, "-I", "-c", code], capture_output=True, text=True, check=True).stdout

"""`make sign KEY=…`: adds an apt repository and signed checksums to the release files in dist/.

    SHA256SUMS, SHA256SUMS.asc    the checksums of all files beside them, and their signature
    apt/smtpraft.asc              the public key
    apt/dists/SUITE/              the signed index of each Debian release, for all architectures that dist/ has
    apt/pool/SUITE/               the packages

Needs gpg and apt-ftparchive, and nothing from PyPI, so the key can stay away from the machines that build.
The index has no expiry date, because it is signed only when there is a release.
"""

from __future__ import annotations

import argparse
import os
import shutil
import tempfile
from pathlib import Path
from typing import Final

from release.wheels import DIST, Wrong, digest, run

SUITES: Final = {"12": "bookworm", "13": "trixie"}
SUMS: Final = "SHA256SUMS"


def gpg(key: str, *arguments: str | Path) -> str:
    """Run gpg with `key` as the signer; return its output in ASCII armour."""
    return run("gpg", "--local-user", key, "--digest-algo", "SHA512", "--armor", "--output", "-", *arguments)


def usable_key(name: str) -> str:
    """Return the fingerprint of the secret key that `name` means.

    Raises:
        Wrong: a program is missing, or `name` is not exactly one key that can sign.
    """
    if not (shutil.which("gpg") and shutil.which("apt-ftparchive")):
        raise Wrong("sign: this needs gpg and apt-ftparchive: apt-get install gnupg apt-utils")
    advice = "Give KEY=FINGERPRINT, from `gpg --list-secret-keys`"
    if not name:
        raise Wrong(f"sign: no key is named. {advice}")
    try:
        keys = f"\n{run('gpg', '--with-colons', '--list-secret-keys', '--', name)}".split("\nsec:")[1:]
        if len(keys) != 1:  # operators would trust all of them
            raise Wrong(f"{len(keys)} keys match")
        fingerprint = keys[0].split("\nfpr")[1].lstrip(":").partition(":")[0]
        gpg(fingerprint, "--detach-sign", os.devnull)
    except Wrong as error:
        raise Wrong(f"sign: cannot sign with {name!r}. {advice}\n{error}") from None
    return fingerprint


def add_suite(repository: Path, suite: str, packages: list[Path], key: str) -> None:
    """Copy the packages of one Debian release into the repository, and write their signed index."""
    pool, dists = repository / "pool" / suite, repository / "dists" / suite
    pool.mkdir(parents=True)
    for package in packages:
        shutil.copyfile(package, pool / package.name)
    architectures = sorted({package.stem.rpartition("_")[2] for package in packages} - {"all"})
    for name in architectures:
        index = dists / "main" / f"binary-{name}" / "Packages"
        index.parent.mkdir(parents=True)
        index.write_text(run("apt-ftparchive", "--arch", name, "packages", f"pool/{suite}", cwd=repository))
    # With an origin that is not Debian's, unattended-upgrades leaves the package alone.
    fields = {"Origin": "smtpraft", "Label": "smtpraft", "Suite": suite, "Codename": suite, "Components": "main"}
    fields["Architectures"] = " ".join(architectures)
    options = (f"-oAPT::FTPArchive::Release::{name}={value}" for name, value in fields.items())
    (dists / "Release").write_text(run("apt-ftparchive", *options, "release", dists))
    (dists / "InRelease").write_text(gpg(key, "--clearsign", dists / "Release"))
    print(f"sign: {suite} has {len(packages)} packages, for {' and '.join(architectures)}")


def sign(folder: Path, key: str) -> None:
    """Write the repository and the checksums of `folder` anew. `key` is a fingerprint.

    Raises:
        Wrong: a Debian release has no package. Its machines could no longer update from the repository.
    """
    for release in SUITES:
        if not any(folder.glob(f"smtpraft_*+deb{release}_*.deb")):
            raise Wrong(f"sign: {folder} has no package for Debian {release}: run `make release`")
    with tempfile.TemporaryDirectory(dir=folder) as name:
        repository = Path(name, "apt")
        for release, suite in SUITES.items():
            add_suite(repository, suite, sorted(folder.glob(f"*+deb{release}_*.deb")), key)
        (repository / "smtpraft.asc").write_text(gpg(key, "--export-options", "export-minimal", "--export", key))
        shutil.rmtree(folder / "apt", ignore_errors=True)
        repository.rename(folder / "apt")
    files = sorted(path for path in folder.iterdir() if path.is_file() and path.stem != SUMS)
    (folder / SUMS).write_text("".join(f"{digest(file)}  {file.name}\n" for file in files))
    (folder / f"{SUMS}.asc").write_text(gpg(key, "--detach-sign", folder / SUMS))
    print(f"sign: {os.path.relpath(folder / 'apt')} and the checksums of {len(files)} files are signed by {key}")


def main() -> None:
    """Sign dist/, or only check the key."""
    parser = argparse.ArgumentParser(prog="python -m release.signing")
    parser.add_argument("key", help="a secret key of gpg")
    parser.add_argument("--check", action="store_true", help="only check that the key can sign")
    arguments = parser.parse_args()
    key = usable_key(arguments.key)
    if not arguments.check:
        sign(DIST, key)


if __name__ == "__main__":
    main()

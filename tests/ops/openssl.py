"""Certificates that openssl makes."""

from __future__ import annotations

import subprocess
from pathlib import Path

from tests.rig.programs import needed


def certificate(directory: Path, name: str, issuer: str = "") -> tuple[Path, Path]:
    """Make a key and a certificate for `name`, signed by `issuer`'s or by itself; return their paths."""
    openssl = needed("openssl", "openssl")
    key, cert, extra, wish = (directory / f"{name}.{end}" for end in ("key", "pem", "ext", "csr"))
    rules = (
        "subjectAltName=IP:127.0.0.1" if name == "node" else f"basicConstraints=critical,CA:{str(not issuer).lower()}"
    )
    extra.write_text(rules + "\n")
    signer = ["-key", str(key)]
    if issuer:
        signer = [
            "-CA",
            str(directory / f"{issuer}.pem"),
            "-CAkey",
            str(directory / f"{issuer}.key"),
            "-CAcreateserial",
        ]
    kind = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
    steps = [
        [openssl, "req", *kind, "-keyout", str(key), "-out", str(wish), "-subj", f"/CN={name}"],
        [openssl, "x509", "-req", "-in", str(wish), "-out", str(cert), "-days", "2", "-extfile", str(extra), *signer],
    ]
    for step in steps:
        done = subprocess.run(step, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
    return cert, key

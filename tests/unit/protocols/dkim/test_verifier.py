"""DKIM verification: mail that opendkim, dkimpy and the RFCs have signed, and signatures that must not pass."""

import hashlib
import random
import re
import shutil
import subprocess
from base64 import b64encode
from pathlib import Path

import dkim
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from smtpraft.protocols.dkim import verifier
from smtpraft.protocols.dkim.canonical import signed_data
from smtpraft.protocols.dkim.keys import load, sign
from smtpraft.protocols.dkim.result import DkimResult
from smtpraft.protocols.dkim.verifier import PendingSignature, examine, verify
from smtpraft.protocols.mail.header import fields, section_of
from smtpraft.runtime.pace import finished
from tests.rig.dkim import key_pair
from tests.rig.vectors import VECTORS, needs_vectors

NOW_S = 1_800_000_000
HEADER = b"From: <ann@a.example>\r\nSubject: Lunch\r\n"
BODY = b"At noon.\r\n"
FORMS = ("simple/simple", "simple/relaxed", "relaxed/simple", "relaxed/relaxed")


def examined(message: bytes) -> list[DkimResult | PendingSignature]:
    """The result must not depend on how the message is cut into blocks."""
    size = 1 + len(message) // 100
    found = finished(examine(section_of([message]), [message], NOW_S))
    blocks = [message[at : at + size] for at in range(0, len(message), size)]
    assert finished(examine(section_of(blocks), blocks, NOW_S)) == found
    return found


def results(message: bytes, *records: str) -> list[DkimResult]:
    return [each if isinstance(each, DkimResult) else verify(each, records) for each in examined(message)]


def verdicts(message: bytes, *records: str) -> list[str]:
    return [each.result for each in results(message, *records)]


def record(kind: str = "rsa") -> str:
    return key_pair(kind)[1].decode()


def signature(**changes: str | None) -> bytes:
    """Return a field with a correct RSA signature of `HEADER` and `BODY`, whatever its tags say."""
    digest = b64encode(hashlib.sha256(BODY).digest()).decode()
    tags = {"v": "1", "a": "rsa-sha256", "c": "relaxed", "d": "a.example", "s": "s", "h": "from:subject", "bh": digest}
    text = "".join(f"{name}={value}; " for name, value in (tags | changes).items() if value is not None)
    field = f"DKIM-Signature: {text}b=".encode()
    data = signed_data(HEADER.splitlines(), (changes.get("h") or tags["h"]).encode().split(b":"), field)
    return field + b64encode(sign(load(key_pair("rsa")[0]), data)) + b"\r\n"


def generated(chance: random.Random) -> bytes:
    def text(*pieces: bytes) -> bytes:
        return b"".join(chance.choices([b" ", b"\t", b"ab", b":", b";", "ü".encode(), *pieces], k=chance.randrange(12)))

    names = [b"Subject", b"TO", b"cc", b"Cc", b"Reply-To", b"X-Other"]
    lines = [name + b": a" + text(b"\r\n x", b"\r\n\t y") + b"z\r\n" for name in chance.sample(names, 4)]
    lines.insert(chance.randrange(5), b"From: Ann <ann@a.example> \r\n")
    return b"".join(lines) + b"\r\n" + chance.choice([b"", text(b"\r\n", b"\r\n\r\n", b"\r\n.") + b"\r\n"])


def changed(message: bytes) -> list[bytes]:
    return [message + b"x\r\n", message.replace(b"Ann <", b"Bob <")]


@pytest.mark.skipif(not shutil.which("opendkim"), reason="needs opendkim (a package of Debian)")
@pytest.mark.parametrize("form", FORMS)
def test_mail_that_opendkim_has_signed_passes(tmp_path: Path, form: str) -> None:
    """Its test mode reads files, and prints the field that it would add to each."""
    (tmp_path / "key").write_bytes(key_pair("rsa")[0])
    settings = f"Mode s\nDomain a.example\nSelector s\nKeyFile {tmp_path}/key\nRequireSafeKeys no\n"
    (tmp_path / "conf").write_text(f"{settings}Canonicalization {form}\nOversignHeaders From\n")
    chance = random.Random(form)
    messages = {str(number): generated(chance) for number in range(25)}
    for name, message in messages.items():
        (tmp_path / name).write_bytes(message)
    command = ["opendkim", "-x", "conf", "-vvv", "-t", ",".join(messages)]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, timeout=60, check=True)
    values = re.findall(rb"hname='DKIM-Signature' hvalue='([^']*)'", done.stdout)
    for value, message in zip(values, messages.values(), strict=True):
        signed = b"DKIM-Signature: %b\r\n%b" % (value.replace(b"\n", b"\r\n"), message)
        assert verdicts(signed, record()) == ["pass"], signed
        assert [verdicts(each, record()) for each in changed(signed)] == [["fail"], ["fail"]]


@pytest.mark.parametrize("form", FORMS)
def test_mail_that_dkimpy_has_signed_passes(form: str) -> None:
    seed = b64encode(load(key_pair("ed25519")[0]).private_bytes_raw())  # type: ignore[union-attr]
    chance = random.Random(form)
    for _ in range(50):
        message = generated(chance)
        forms = tuple(form.encode().split(b"/"))
        field = dkim.sign(message, b"s", b"a.example", seed, canonicalize=forms, signature_algorithm=b"ed25519-sha256")
        assert results(field + message, record("ed25519")) == [DkimResult("pass", "a.example", "s")], message
        assert [verdicts(field + each, record("ed25519")) for each in changed(message)] == [["fail"], ["fail"]]


@needs_vectors
@pytest.mark.parametrize(("name", "count"), [("001.txt", 2), ("002.txt", 1)])
def test_the_examples_of_the_rfcs_pass(name: str, count: int) -> None:
    table, _, message = (VECTORS / "dkim-rfc" / name).read_bytes().partition(b"\n\n")
    zone = dict(line.split(" ", 1) for line in table.decode().splitlines())
    found = examined(message.replace(b"\n", b"\r\n"))
    passed = [verify(each, [zone[each.key_name]]).result for each in found if not isinstance(each, DkimResult)]
    assert passed == ["pass"] * count


@pytest.mark.parametrize(
    ("changes", "result"),
    [
        ({}, "pass"),
        ({"d": "A.Example", "i": "ann@mail.a.example", "q": "other:dns/txt", "unknown": ""}, "pass"),
        ({"x": str(NOW_S + 1), "l": str(len(BODY))}, "pass"),
        ({"h": "from:from:dkim-signature"}, "pass"),  # a signature never signs its own field this way
        ({"x": str(NOW_S - 1)}, "policy"),
        ({"l": str(len(BODY) - 1)}, "policy"),
        ({"a": "rsa-sha1"}, "policy"),
        ({"h": "subject"}, "policy"),
        ({"l": str(len(BODY) + 1)}, "fail"),
        ({"a": "ed25519-sha256"}, "permerror"),
        *(({name: None}, "neutral") for name in ("v", "a", "d", "s", "h", "bh")),
        ({"v": "2"}, "neutral"),
        ({"a": "rsa-sha512"}, "neutral"),
        ({"c": "relaxed/other"}, "neutral"),
        ({"q": "http"}, "neutral"),
        ({"i": "@notna.example"}, "neutral"),
        ({"x": "-1"}, "neutral"),
        ({"l": "1" * 5000}, "neutral"),
        ({"bh": "*"}, "neutral"),
        ({"d": "a.example dkim=pass"}, "neutral"),
        ({"s": "s; s=s"}, "neutral"),
        ({"z": "a" * verifier.FIELD_BYTES_MAX}, "neutral"),
    ],
    ids=lambda value: str(value)[:40],
)
def test_the_tags_of_a_signature_are_checked(changes: dict[str, str | None], result: str) -> None:
    assert verdicts(signature(**changes) + HEADER + b"\r\n" + BODY, record()) == [result]


@pytest.mark.parametrize(
    ("added", "result"),
    [
        (b"Received: from elsewhere\r\n", "pass"),
        (b"From: <boss@a.example>\r\n", "policy"),
        (b"from : <boss@a.example>\r\n", "policy"),
        (b"\xef\xbb\xbfFrom: <boss@a.example>\r\n", "neutral"),
        (b"X: y\r\nText that a mail reader shows as the body\r\n", "neutral"),
    ],
)
def test_lines_added_above_a_signed_header_cannot_change_its_author_or_text(added: bytes, result: str) -> None:
    assert verdicts(added + signature() + HEADER + b"\r\n" + BODY, record()) == [result]


def record_of(key: rsa.RSAPublicKey | ec.EllipticCurvePublicKey) -> str:
    return "p=" + b64encode(key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).decode()


def test_the_key_record_is_checked() -> None:
    good, own = record(), load(key_pair("rsa")[0]).public_key()
    bare = "p=" + b64encode(own.public_bytes(Encoding.DER, PublicFormat.PKCS1)).decode()
    cases = {
        "pass": [[bare], [good + "; h=sha1:sha256; s=email; t=y;"], ["v=spf1 ip4:192.0.2.1 exp=a.example", good]],
        "policy": [[record_of(rsa.RSAPublicNumbers(65537, 2**1023 - 1).public_key())]],
        "fail": [[key_pair("rsa", 1)[1].decode()]],
        "permerror": [
            *([], [good, bare], ["v=DKIM1; p="], ["p=*"], ["p=MAA="], ["k=ed25519; p=AAAA"], [record("ed25519")]),
            *([f"{tag}; {bare}"] for tag in ("v=DKIM2", "h=sha1", "s=other", "k=dsa", "t=y:s", "n=" + "a" * 4000)),
            [record_of(ec.generate_private_key(ec.SECP256R1()).public_key())],
            [record_of(rsa.RSAPublicNumbers(65537, 2**8193 - 1).public_key())],
            [record_of(rsa.RSAPublicNumbers(2**64 + 1, 2**2048 - 1).public_key())],
        ],
    }
    message = signature(i="@mail.a.example") + HEADER + b"\r\n" + BODY
    for result, answers in cases.items():
        for records in answers:
            assert verdicts(message, *records) == [result], records


def test_only_the_first_signatures_are_verified() -> None:
    message = b"".join(signature(s=f"s{number}") for number in range(7)) + HEADER + b"\r\n" + BODY
    assert results(message, record()) == [DkimResult("pass", "a.example", f"s{number}") for number in range(5)]


def test_a_damaged_signature_or_key_gives_a_result_and_no_exception() -> None:
    chance = random.Random(1)

    def damaged(text: bytes) -> bytes:
        at = chance.randrange(len(text))
        new = chance.choice([b"", b";", b"=", b"A", b" ", b"\xff", b"\r\n ", b"@", b"/", b"; b="])
        return text[:at] + new + text[at + chance.randrange(3) :]

    field, seen = signature(i="@a.example", x=str(NOW_S), l="10"), set()
    for _ in range(1000):
        [whole] = fields(field[:15] + damaged(field[15:-2]) + b"\r\n")
        seen.update(verdicts(whole + HEADER + b"\r\n" + BODY, record()))
        seen.update(verdicts(field + HEADER + b"\r\n" + BODY, damaged(record().encode()).decode("latin-1")))
    assert seen == {"pass", "fail", "policy", "neutral", "permerror"}

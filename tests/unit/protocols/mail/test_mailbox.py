"""Domains have one form for every comparison; what old programs write becomes an address of RFC 5321."""

import re
import subprocess
import sys

import idna
import pytest
from hypothesis import given
from hypothesis import strategies as st

from smtpraft.protocols.mail import mailbox
from smtpraft.protocols.mail.mailbox import (
    canonical_address,
    canonical_domain,
    complete,
    or_beyond_ascii,
    repaired,
    split,
    unquoted,
)
from smtpraft.smtp.command import parse_path

SAME_DOMAIN = [
    ("bücher.example", "BÜCHER.Example", "bu\u0308cher.example", "xn--bcher-kva.example", "XN--BCHER-KVA.EXAMPLE."),
    ("straße.example", "xn--strae-oqa.example"),
    ("例え.テスト", "例え。テスト", "例え\uff0eテスト\uff0e", "xn--r8jz45g.xn--zckzah"),
    ("\uff45xample.org", "example.org", "EXAMPLE.org."),
    ("i❤.example", "xn--i-7iq.example"),
    ("\u0646\u0627\u0645\u0647\u200c\u0627\u06cc.example", "xn--mgba3gch31f060k.example"),
    ("wo\u200drd.example", "wo\u00adrd.example", "word.example"),
    ("[IPv6:2001:DB8:0:0::1]", "[ipv6:2001:db8::1]", "[IPv6:2001:0db8::0001]"),
    ("[192.0.2.1]", "[192.0.2.1]"),
]


@pytest.mark.parametrize("names", SAME_DOMAIN, ids=lambda names: names[0])
def test_all_ways_to_write_a_domain_have_one_form(names: tuple[str, ...]) -> None:
    assert len({canonical_domain(name) for name in names}) == 1


def test_different_domains_stay_different() -> None:
    forms = {canonical_domain(names[0]) for names in SAME_DOMAIN}
    assert len(forms) == len(SAME_DOMAIN)
    assert canonical_domain("bucher.example") not in forms


@pytest.mark.parametrize(
    ("written", "form"),
    [
        ("Anna.Blum@Example.ORG.", "anna.blum@example.org"),
        ('"Anna.Blum"@example.org', "anna.blum@example.org"),
        ('"Front Desk"@example.org', "front desk@example.org"),
        ("@Example.org", "@example.org"),
        ("Ju\u0308rgen@BÜCHER.example", "jürgen@xn--bcher-kva.example"),
        ("Postmaster", "postmaster"),
    ],
)
def test_an_address_served_here_has_one_form(written: str, form: str) -> None:
    assert canonical_address(written) == form


@given(st.text(max_size=30))
def test_domain_normalization_is_idempotent(domain: str) -> None:
    """And no text is an error: the next server may refuse it, our comparison may not."""
    form = canonical_domain(domain)
    if form.isascii() and not form.endswith("."):
        assert canonical_domain(form) == form


@given(st.text(min_size=1, max_size=63))
def test_punycode_equals_that_of_the_standard_library(label: str) -> None:
    assert mailbox._punycode(label) == label.encode("punycode").decode()


@given(st.text(alphabet="aZ9-.üÜßςя例え한ก\u0301\u0915\u094d\u200c\u200d\u3002\uff45", min_size=1, max_size=20))
def test_a_domain_that_idna_takes_gets_the_same_a_labels(domain: str) -> None:
    try:
        expected = idna.encode(domain, uts46=True).decode()
    except idna.IDNAError:
        return
    assert canonical_domain(domain) == expected.removesuffix(".")


def test_the_longest_domain_gets_its_a_labels() -> None:
    domain = ".".join(["ü" * 57] * 3 + ["ü" * 55])
    assert canonical_domain(domain) == idna.encode(domain).decode()
    assert len(canonical_domain(domain)) == 253


@pytest.mark.parametrize(
    "domain", ["Ü" * 60 + ".example", "Ü." * 40 + "example", "A\uff1eB.example", "A\u00a0B.example"]
)
def test_a_name_without_a_labels_is_only_lowered(domain: str) -> None:
    """A label or a name that would be too long; a character that maps to one that would end a path in a command."""
    assert canonical_domain(domain) == domain.lower()


def test_megabytes_in_an_address_are_neither_converted_nor_cached() -> None:
    """Punycode is quadratic in different letters and NFC in accents out of order: either would take an hour."""
    domain = "".join(map(chr, range(0x4E00, 0x9E00))) * 50
    local_part = "a" + "\u0301" * 500_000 + "\u0316" * 500_000
    before = mailbox._converted.cache_info(), mailbox._cached_address.cache_info()
    assert canonical_address(f"{local_part}@{domain}") == f"{local_part}@{domain}"
    assert (mailbox._converted.cache_info(), mailbox._cached_address.cache_info()) == before


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("a@example.org", "a@example.org"),
        (" a@example.org ", "a@example.org"),
        ("< a@example.org\t>", "a@example.org"),
        ("a@example.org.", "a@example.org"),
        ("try..this..0511@example.org", '"try..this..0511"@example.org'),
        ("user.@example.org", '"user."@example.org'),
        (".user@example.org", '".user"@example.org'),
        ("front desk@example.org", '"front desk"@example.org'),
        ('"a@b"@example.org', '"a@b"@example.org'),
        ("far!user@example.org", "far!user@example.org"),
        ("<<a@example.org>>", "a@example.org"),
        ("'a@example.org'", "a@example.org"),
        ('<"a@example.org">', "a@example.org"),
        ("mailto:a@example.org", "a@example.org"),
        ("o'neil@example.org", "o'neil@example.org"),
        ("root", "root"),
        ('"a@b"', '"a@b"'),
        ("jürgen@bücher.example", "jürgen@bücher.example"),
    ],
)
def test_legacy_address_syntax_is_repaired(written: str, meant: str) -> None:
    assert repaired(written) == meant
    parse_path(f"<{complete(meant, 'host.example')}>")


@pytest.mark.parametrize(
    "written",
    ["", "<>", " ", "@", "a@", "@b", "a@b@c", "a@b,c@d", "a;b@c", "a<b@c", 'a"b@c', "a\nb@c", "a\0@c", "(x)a@c"],
)
def test_text_with_no_address_or_several_is_refused(written: str) -> None:
    with pytest.raises(ValueError, match="no"):
        repaired(written)


@given(st.text(alphabet='ab.@<>" \\\t\r\n\0ü!%,', max_size=12))
def test_nothing_is_repaired_into_two_lines(written: str) -> None:
    try:
        address = repaired(written)
    except ValueError:
        return
    assert not set(address) & set("\r\n\0")


def test_a_name_without_a_domain_is_completed() -> None:
    assert complete("root", "mx.example.org") == "root@mx.example.org"
    assert complete('"a@b"', "mx.example.org") == '"a@b"@mx.example.org'
    assert complete("root@other.example", "mx.example.org") == "root@other.example"


def test_an_address_is_split_at_its_domain() -> None:
    assert split('"a@b"@c') == ('"a@b"', "c")
    assert split('"a@b"') == ('"a@b"', "")
    assert split("postmaster") == ("postmaster", "")
    assert unquoted(r'"a\"b\\"') == 'a"b\\'


def test_a_command_that_runs_for_each_mail_loads_little() -> None:
    """cron and PHP start `sendmail` anew for every message."""
    program = "import sys, smtpraft.protocols.mail.mailbox; "
    program += "print(*{'asyncio', 'msgspec', 'idna', 'aiosmtpd'} & set(sys.modules))"
    run = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert run.stdout.strip() == ""


@pytest.mark.parametrize("flags", [0, re.IGNORECASE])
def test_a_class_with_what_is_beyond_ascii_equals_the_written_range(flags: int) -> None:
    everything = "".join(map(chr, range(0x11000))) + "\U0010ffff"
    written = re.findall("[A-Za-z^\\]\u00a0-\U0010ffff-]", everything, flags)
    assert re.findall(or_beyond_ascii(r"[A-Za-z^\]-]"), everything, flags) == written


@pytest.mark.parametrize(
    ("pattern", "ascii_class", "text"),
    [
        (mailbox.ATOM, "[A-Za-z0-9!#$%&'*+/=?^_`{|}~-]", "{}"),
        (mailbox.LABEL_CHARACTER, "[A-Za-z0-9_-]", "{}"),
        (mailbox.QUOTED_STRING, r"[ !#-\[\]-~]", '"{}"'),
    ],
    ids=["atext", "label", "qtextSMTP"],
)
def test_the_negated_classes_have_the_characters_of_the_grammar(pattern: str, ascii_class: str, text: str) -> None:
    """RFC 5321 §4.1.2, RFC 6531 §3.3."""
    characters = "".join(map(chr, range(0x200)))
    matched = [each for each in characters if re.fullmatch(pattern, text.format(each))]
    assert matched == re.findall(or_beyond_ascii(ascii_class), characters)

"""The command lines of programs that have called sendmail for decades."""

import shlex

import pytest

from smtpraft.cli.sendmail.options import OPTIONS, Request, read
from smtpraft.client.exits import CommandError, Exit


def asked(line):
    return read(shlex.split(line))


@pytest.mark.parametrize(
    ("line", "wanted"),
    [
        ("-i -FCronDaemon -B8BITMIME -oem root", {"full_name": "CronDaemon", "recipients": ["root"]}),
        (
            "-FCronDaemon -i -odi -oem -oi -t -f root",
            {"full_name": "CronDaemon", "from_header": True, "sender": "root"},
        ),
        ("-t -i -fwww-data@x.example", {"from_header": True, "sender": "www-data@x.example"}),
        (
            "-oem -oi -f me@x.example -- a@x.example -b@x.example",
            {"sender": "me@x.example", "recipients": ["a@x.example", "-b@x.example"]},
        ),
        ("-ti", {"from_header": True}),
        ("-oi -t", {"from_header": True}),
        ("-oitrue -t", {"from_header": True}),
        ("-o i -t", {"from_header": True}),
        ("-O IgnoreDots=True -t", {"from_header": True}),
        ("-OIgnoreDots -t", {"from_header": True}),
        ("-i a@x.example -f me", {"recipients": ["a@x.example"], "sender": "me"}),
        (
            "-i -r me -F 'Me, Myself' a@x.example",
            {"recipients": ["a@x.example"], "sender": "me", "full_name": "Me, Myself"},
        ),
        ("-i -f '' a@x.example", {"recipients": ["a@x.example"], "sender": ""}),
        (
            "-i -N never -R hdrs -V id a@x.example",
            {"notify": "never", "returned": "hdrs", "envelope_id": "id", "recipients": ["a@x.example"]},
        ),
        ("-i -h 5 -d0.1 -d 8.32 -L tag -X /dev/null -C/etc/x.cf -pESMTP a@x.example", {"recipients": ["a@x.example"]}),
        ("-i -oMr spam-scanned -oX 25 -odq a@x.example", {"recipients": ["a@x.example"]}),
        (
            "-i -v -v -m -n -G -U -x a@x.example",
            {"recipients": ["a@x.example"], "verbose": True, "gateway": True, "as_named": True},
        ),
        ("-bm -i -oeq a@x.example", {"recipients": ["a@x.example"], "quiet": True}),
        ("-i --servers=a:1 x", {"servers": "a:1", "recipients": ["x"]}),
        ("-i --servers a:1 x", {"servers": "a:1", "recipients": ["x"]}),
    ],
)
def test_traditional_command_lines_are_parsed(line, wanted):
    request, default = asked(line), Request()
    changed = {name: value for name, value in vars(request).items() if value != getattr(default, name)}
    assert changed == {"ignore_dots": True, **wanted}


@pytest.mark.parametrize(
    ("line", "mode"),
    [
        ("-bm x", "send"),
        ("-bs", "smtp"),
        ("-b s -Am", "smtp"),
        ("-bp", "list"),
        ("-bpru", "list"),
        ("-bv root", "verify"),
        ("-bi", "aliases"),
        ("-I", "aliases"),
        ("-bH", "nothing"),
        ("-q", "flush"),
        ("-qf", "flush"),
        ("-qRexample.org", "flush"),
        ("-bd -q30m", "daemon"),
        ("-q30m -bd", "daemon"),
        ("-q1h", "daemon"),
        ("-h", "help"),
        ("--help", "help"),
        ("-bV", "version"),
    ],
)
def test_every_mode_has_its_letter(line, mode):
    assert asked(line).mode == mode


def test_a_lone_dot_ends_a_message_by_default():
    assert not asked("-t -oem -odb x").ignore_dots
    assert not asked("-oi0 -OIgnoreDots=False x").ignore_dots


@pytest.mark.parametrize(
    "option", [option for option in OPTIONS if "ignored" in option.help], ids=lambda option: option.letters
)
def test_an_ignored_option_consumes_no_recipient(option):
    for letter in option.letters:
        line = f"-i -{letter} x a@x.example" if option.value and not option.attached else f"-i -{letter} a@x.example"
        assert asked(line).recipients == ["a@x.example"], letter


@pytest.mark.parametrize("line", ["-k x", "-tk x", "-f", "-t -i -F", "--froom=x", "-bt", "-bz", "-qG x", "--servers"])
def test_an_unknown_option_is_a_usage_error(line):
    with pytest.raises(CommandError) as caught:
        asked(line)
    assert caught.value.status == Exit.USAGE
    assert "-" in str(caught.value)


@pytest.mark.parametrize("line", ["-qR example.org", "-qS", "-q a@x.example", "-qSann -qRexample.org", "-qfoo"])
def test_a_flush_ignores_no_word_of_its_selection(line):
    with pytest.raises(CommandError, match="-q") as caught:
        asked(line)
    assert caught.value.status == Exit.USAGE


def test_a_flush_in_the_foreground_keeps_its_selection():
    assert asked("-qRexample.org -qf").which == "Rexample.org"

"""The page of figures: tables and pictures come from what was kept, and nothing else of the page changes."""

import re
from pathlib import Path
from xml.etree import ElementTree as ET

import pytest

from benches.system import document, saved
from benches.system.realmail import tables
from smtpraft.tools.bench import svg
from smtpraft.tools.bench.figures import Figures, read
from smtpraft.tools.bench.targets import check_target, rows

ROOT = Path(__file__).parents[4]


def figures() -> Figures:
    found = Figures({"when": "today", "command": "python -m benches.system"})
    for system, rate in (("smtpraft", 9000.0), ("postfix", 1000.0)):
        for sessions in (1, 10, 100):
            for part, value in (("rate", rate), ("p50_ms", 1.0), ("p99_ms", 2.0), ("cpu_us", 100.0)):
                found.values[f"{system}.mail.4k.{sessions}.{part}"] = [value, 1.1 * value, 0.9 * value]
        found.shapes[f"{system}.mail.4k.100.wait_ms"] = [(0.0, 0.5), (50.0, 1.0), (99.0, 20.0)]
    for role in ("leader", "follower1"):
        found.values[f"budget.{role}.loop.user_us"] = [50.0]
        found.values[f"budget.{role}.loop.system_us"] = [25.0]
        found.values[f"budget.{role}.switches"] = [0.5]
    found.values |= {"queue.full.cpu_us": [110.0], "queue.short.cpu_us": [100.0]}
    return found


@pytest.fixture
def page(tmp_path: Path) -> Path:
    """The page of the manual, in a copy of the tree."""
    for name in ("docs/performance.md", "docs/scaling.md", document.DETAILS):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes((ROOT / name).read_bytes())
    return tmp_path / "docs" / "performance.md"


def test_the_page_has_a_place_for_everything(page: Path, tmp_path: Path) -> None:
    details = tmp_path / document.DETAILS
    document.write(page, figures(), [check_target(row, figures()) for row in rows()])
    text = details.read_text("utf-8")
    assert "| 4 KB, 1 session" in text
    assert "9.00 (9.00 to 9.00)" in text
    assert "÷ three etcd nodes" not in text, "a row that was not measured is not shown"
    assert "| leader" in text
    assert {path.name for path in (details.parent / "pictures").iterdir()} == {
        *("cpu.svg", "latency.svg", "queue.svg", "rate.svg"),
    }
    document.write(page, figures(), [check_target(row, figures()) for row in rows()])
    assert details.read_text("utf-8") == text


def test_real_mail_reaches_all_pages_and_the_readme(page: Path, tmp_path: Path) -> None:
    readme = tmp_path / "README.md"
    readme.write_text("<!-- speed -->\n<!-- /speed -->\n")
    found = Figures(values={"smtpraft.real.mx.rate": [10.0, 80.0, 90.0], "postfix.real.mx.rate": [5.0, 20.0, 30.0]})
    for cores, rate in {2: 200.0, 4: 400.0, 8: 800.0}.items():
        found.values |= {f"workers0.model.mx.{cores}.rate": [612.0], f"postfix.model.mx.{cores}.rate": [rate]}
    found.values |= {"workers0.model.submission.2.rate": [49.4], "workers0.model.relay.2.rate": [3080.0]}
    found.values |= {"smtpraft.real.single.arrival_p50_ms": [3.0] * 2}
    found.values |= {"postfix.real.single.arrival_p50_ms": [2.0] * 2}
    found.values |= {"smtpraft.real.single.from_mail_p50_ms": [3.5] * 2}
    found.values |= {"postfix.real.single.from_mail_p50_ms": [4.0] * 2}
    found.values |= {"smtpraft.real.no-key.rate": [800.0], "smtpraft.real.no-key.cpu_us": [100.0]}
    found.values |= {"smtpraft.real.key.rate": [600.0], "smtpraft.real.key.cpu_us": [150.0]}
    document.write(page, found, [check_target(row, found) for row in rows()])
    assert re.search(r"^\| `mx`: .*\| 80 +\| 20 +\| 3\.00 +\|$", page.read_text("utf-8"), re.MULTILINE)
    assert "| `mx` | 3.1 | 1.5 | 0.8 |" in re.sub(" +", " ", (tmp_path / document.DETAILS).read_text("utf-8"))
    assert "| 2 | 0 | 610 | 49 | 3,100 |" in re.sub(" +", " ", page.with_name("scaling.md").read_text("utf-8"))
    assert "80 (10 to 90)" in (tmp_path / document.DETAILS).read_text("utf-8")
    speed = re.sub(" +", " ", readme.read_text("utf-8"))
    assert "| 80/s | 20/s | smtpraft, 3.0x |\n" in speed
    assert "| 3.0 ms | 2.0 ms | Postfix, by 1.0 ms |\n" in speed
    assert "from `MAIL` | 3.5 ms | 4.0 ms | smtpraft, by 0.5 ms |" in speed
    assert "| `key`: with a key | 0.75 | 1.50 |" in re.sub(" +", " ", page.read_text("utf-8"))


def test_the_row_domain_comes_first_in_each_table() -> None:
    """Figures are kept in the order in which they were first measured, which may be any."""
    found = Figures()
    for row, rate in (("mx", 300.0), ("domain", 420.0)):
        found.values |= {f"smtpraft.real.{row}.rate": [rate], f"postfix.real.{row}.rate": [200.0]}
    parts = document.parts(found, [check_target(row, found) for row in rows()])
    for name in ("headlines", "real", "targets"):
        assert "domain" in parts[name].splitlines()[4], name
    assert re.search(r"domain: .* 2\.10 +\| ≥ 2 ", parts["targets"])


def run_of(commit: str, **rates: float) -> Figures:
    found = Figures({"smtpraft": "1.0", "commit": commit, "python": "CPython", "cpus": "2"})
    for row, rate in rates.items():
        found.values |= {f"smtpraft.real.{row}.rate": [rate], f"postfix.real.{row}.rate": [100.0]}
    return found


def test_rows_that_a_run_leaves_out_stand_below_the_name_of_their_build(tmp_path: Path) -> None:
    found = saved.merged(run_of("old", mx=110.0, relay=120.0, domain=130.0), run_of("new", mx=210.0))
    found.dump(tmp_path / "figures.json")
    found = saved.merged(read(tmp_path / "figures.json"), run_of("new", domain=230.0))
    parts = document.parts(found, [check_target(row, found) for row in rows()])
    for text in (parts["headlines"], parts["real"], parts["targets"], document.speed_table(found)):
        new, old = text.split("An earlier build: smtpraft 1.0, commit old; CPython; cpus: 2.\n")
        assert new.startswith("The build: smtpraft 1.0, commit new;")
        assert ("relay" in new, "domain" in new, "relay" in old, "domain" in old) == (False, True, True, False)
    assert not saved.merged(found, run_of("new", relay=220.0)).earlier


def test_the_readme_compares_waits_at_one_rate_and_the_busiest_node() -> None:
    ours = {"mx.p50_ms": 99.0, "mx-paced.p50_ms": 5.0, "mx-paced.offered_rate": 70.0, "domain.busiest_cpu_us": 3000.0}
    theirs = {"mx.p50_ms": 99.0, "mx-paced.p50_ms": 3.0, "mx-paced.offered_rate": 70.0, "domain.cpu_us": 15000.0}
    found = Figures()
    for system, values in (("smtpraft", ours), ("postfix", theirs)):
        found.values |= {f"{system}.real.{name}": [value] * 2 for name, value in values.items()}
    assert [line[1:] for line in tables.speed(found)[1]] == [
        ["3.0 ms", "15.0 ms", "smtpraft, by 12.0 ms"],
        ["5.0 ms", "3.0 ms", "Postfix, by 2.0 ms"],
    ]
    assert [line[:4] for line in tables.waits(found)[1]] == [
        ["`mx`", "70", "smtpraft, three nodes", "5.0"],
        ["`mx`", "70", "Postfix", "3.0"],
    ]


def test_the_readme_has_the_saved_figures() -> None:
    assert document.speed_table(read(ROOT / document.FIGURES)) in (ROOT / "README.md").read_text("utf-8")


@pytest.mark.parametrize(
    ("ours", "verdict"),
    [
        ([300.0, 420.0, 500.0], "smtpraft, 2.1x"),
        ([90.0, 100.0, 190.0], "Postfix, 2.0x"),
        ([190.0, 420.0, 500.0], "no clear lead"),
        ([420.0], "no clear lead"),
    ],
)
def test_the_readme_names_a_winner_only_if_all_rounds_agree(ours: list[float], verdict: str) -> None:
    found = Figures(values={"smtpraft.real.mx.rate": ours, "postfix.real.mx.rate": [200.0] * len(ours)})
    assert tables.speed(found)[1][0][-1] == verdict


def test_a_load_that_was_compared_with_others_has_no_second_figure() -> None:
    found = figures()
    found.values |= {"grid.mail.4k.1.rate": [1.0], "grid.mail.1k.1.rate": [1.0]}
    grid = document.parts(found, [])["grids"]
    assert "mail, 1 KB, 1 session" in grid
    assert "4 KB" not in grid


def test_the_manual_gets_medians_and_the_machine_but_no_date(page: Path) -> None:
    document.write(page, Figures({"cpus": "7, Z80", "when": "today"}, {"failover.wait_ms": [1.0, 77.0, 900.0]}), [])
    text = page.read_text("utf-8")
    assert "| 77 ms" in text
    assert "| 7, Z80" in text
    assert "today" not in text


@pytest.mark.parametrize("named", ["docs/performance.md", "benches/README.md"])
@pytest.mark.usefixtures("page")
def test_a_table_finds_its_place_from_either_page(tmp_path: Path, named: str) -> None:
    document.fill(tmp_path / named, "memory", "a new table")
    assert "a new table" in (tmp_path / document.DETAILS).read_text("utf-8")


def test_what_was_not_measured_leaves_the_page_as_it_was() -> None:
    assert (
        document.put("a\n<!-- x -->\nold\n<!-- /x -->\nb\n", "x", "new") == "a\n<!-- x -->\n\nnew\n\n<!-- /x -->\nb\n"
    )
    with pytest.raises(ValueError, match="no marks"):
        document.put("nothing", "x", "new")


def test_pictures_are_xml_without_scripts() -> None:
    for name, picture in document.pictures(figures()).items():
        root = ET.fromstring(picture)  # noqa: S314 - our own
        assert root.tag == "{http://www.w3.org/2000/svg}svg", name
        assert not root.findall(".//{http://www.w3.org/2000/svg}script")


def test_a_name_cannot_break_a_picture() -> None:
    ET.fromstring(svg.bars("<&>", "µs", {"<a&b>": {'"c"': 1.0}, "d": {"e": 2.0}}))  # noqa: S314


def test_no_data_yields_no_picture() -> None:
    with pytest.raises(ValueError, match="no points"):
        svg.lines("t", "x", "y", {"a": []})
    with pytest.raises(ValueError, match="no bars"):
        svg.bars("t", "µs", {})

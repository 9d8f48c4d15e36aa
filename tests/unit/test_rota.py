"""Every test runs regularly: it is in CI's fixed part, or has a place in `.ci/rota.toml`."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Mapping

import pytest

from tests import rota
from tests.everything import RECORD, SIMULATOR, SIMULATOR_USERS, run_all
from tests.rig.programs import needed
from tests.rota import ROOT, Rota, Slice, matches, workers_in_turn
from tests.suites import COLLECTED, LONGEST_FIRST, suite_of, takes_turns

Tests = Mapping[str, frozenset[str]]
COMMIT = ("git", "-c", "user.name=a", "-c", "user.email=a@example.org", "commit", "--no-gpg-sign", "-qmx")

pytestmark = pytest.mark.skipif(not rota.FILE.exists(), reason="not in a tree of the source")


def problems(tests: Tests, plan: Rota) -> list[str]:
    """Return a line for each test that never runs, and for each pattern of the rota that names no test."""
    rest = [test for test, marks in tests.items() if takes_turns(marks)]
    slices = (*plan.slices, *plan.long_slices)
    in_slices = {test for test in rest if any(each.has(test) for each in slices)}
    regular = [test for test, marks in tests.items() if suite_of(marks) or test in in_slices]
    found = [
        f"{test} is in neither the fixed part nor a slice"
        for test in rest
        if test not in in_slices and not any(matches(long, test) for long in plan.before_release)
    ]
    found += [
        f"{pattern} names no test outside the fixed part"
        for pattern in (*(pattern for each in slices for pattern in each.tests), *plan.before_release)
        if not any(matches(pattern, test) for test in rest)
    ]
    for test in sorted(in_slices):
        names = [each.name for each in plan.slices if each.has(test)]
        if len(names) > 1:
            found.append(f"{test} is in {' and '.join(names)}")
    for long, short in plan.before_release.items():
        if not any(matches(short, test) for test in regular):
            found.append(f"{long} has no short form that runs regularly")
    return found


def test_every_test_is_in_the_fixed_part_or_in_the_rota(pytestconfig: pytest.Config) -> None:
    if pytestconfig.args_source is not pytest.Config.ArgsSource.TESTPATHS:
        pytest.skip("only a part of the tests was collected: make test collects all")
    assert problems(pytestconfig.stash[COLLECTED], rota.read()) == []


def test_a_forgotten_test_a_stale_pattern_an_overlap_and_a_missing_short_form_are_named() -> None:
    slow = frozenset({"slow"})
    tests = {
        "a.py::fixed": frozenset[str](),
        "a.py::swapped": frozenset({"slow", "other_half"}),
        "a.py::sliced[x-1]": slow,
        "a.py::forgotten": frozenset({"ops"}),
        "a.py::long": slow,
        "a.py::endless": slow,
    }
    slices = (Slice("one", tests=("a.py::*-1]", "gone.py")), Slice("two", tests=("a.py::sliced",)))
    assert problems(tests, Rota(slices, {"a.py::long": "a.py::sliced", "a.py::endless": "a.py::long"})) == [
        "a.py::forgotten is in neither the fixed part nor a slice",
        "gone.py names no test outside the fixed part",
        "a.py::sliced[x-1] is in one and two",
        "a.py::endless has no short form that runs regularly",
    ]


@pytest.fixture
def clone(tmp_path):
    needed("git", "git")
    subprocess.run(["git", "init", "-q", tmp_path], check=True)
    return tmp_path


def test_each_commit_gives_the_next_slice_its_turn_and_a_shallow_clone_goes_by_the_commits_id(
    clone, tmp_path_factory, monkeypatch
) -> None:
    monkeypatch.delenv(rota.TURN_VARIABLE, raising=False)
    plan = Rota(tuple(map(Slice, "abc")), {}, long_slices=(Slice("long"),))
    for name in "abca":
        monkeypatch.setattr(rota, "ROOT", clone)
        assert plan.slice().name == name
        subprocess.run([*COMMIT, "--allow-empty"], cwd=clone, check=True)
        shallow = tmp_path_factory.mktemp("shallow")
        subprocess.run(["git", "clone", "-q", "--depth=1", clone.as_uri(), shallow], check=True)
        monkeypatch.setattr(rota, "ROOT", shallow)
        assert rota.turn() == int(subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=clone)[:8], 16)


def test_all_checks_go_on_after_an_interruption_until_the_code_changes(clone, capsys) -> None:
    pieces, ran, statuses = [Slice(name) for name in "abc"], [], {"a": 0, "b": 1}

    def run(piece):
        ran.append(piece.name)
        if piece.name not in statuses:
            raise KeyboardInterrupt
        return statuses[piece.name]

    def attempt():
        ran.clear()
        return run_all(clone, pieces, run), "".join(ran)

    with pytest.raises(KeyboardInterrupt):
        attempt()
    statuses["c"] = 0
    assert attempt() == (1, "bc")
    statuses["b"] = 0
    (clone / "docs").mkdir()
    (clone / "docs" / "page.md").write_text("new")
    assert attempt() == (0, "b")
    assert "b passed only when run again" in capsys.readouterr().out
    assert attempt() == (0, "")
    (clone / "code.py").write_text("new")
    assert attempt() == (0, "abc")


@pytest.mark.parametrize(
    ("changed", "again"),
    [
        ("smtpraft/a.py", "abcde"),
        ("smtpraft/tools/simulator/a.py", "cd"),
        ("Makefile", "abcde"),
        ("benches/a.py", "abcde"),
        ("tests/conftest.py", "abcde"),
        ("tests/rig/cluster/a.py", "abcde"),
        ("tests/data/a.txt", "abcde"),
        ("tests/ops/test_a.py", "ad"),
        ("tests/ops/test_b.py", "bd"),
        ("tests/ops/conftest.py", "abd"),
        ("tests/unit/spool/test_c.py", "cd"),
        ("tests/unit/smtp/test_other.py", "d"),
        ("tests/unit/smtp/helper.py", "cd"),
        ("tests/everything.py", "d"),
        (".ci/rota.toml", "d"),
        ("tests/README.md", ""),
    ],
)
def test_a_result_stays_until_the_product_the_shared_code_or_the_pieces_own_files_change(clone, changed, again) -> None:
    pieces = [
        Slice("a", tests=("tests/ops/test_a.py::*[x]",)),
        Slice("b", tests=("tests/ops/test_b.py",)),
        Slice("c", tests=("tests/unit/spool/*long_form",)),
        Slice("d", reads=("tests/", ".ci/")),
        Slice("e"),
    ]
    assert run_all(clone, pieces, lambda _: 0) == 0
    (clone / changed).parent.mkdir(parents=True, exist_ok=True)
    (clone / changed).write_text("new")
    ran = []
    assert run_all(clone, pieces, lambda piece: ran.append(piece.name) or 0) == 0
    assert "".join(ran) == again


def test_nothing_else_imports_the_simulator() -> None:
    files = [file for top in ("smtpraft", "tests", "benches", "release") for file in (ROOT / top).rglob("*.py")]
    imports = re.compile(r"^ *(from|import) smtpraft\.tools(\.| import .*)simulator", re.MULTILINE)
    users = {str(file.relative_to(ROOT)) for file in files if imports.search(file.read_text())}
    others = {user for user in users if not user.startswith((SIMULATOR, *SIMULATOR_USERS))}
    assert others == {"smtpraft/cli/simulate.py", "tests/fault/keyload.py"}  # the load of test_cluster_keys.py


def test_a_piece_runs_again_if_its_definition_changes_and_the_summary_names_a_mended_one(clone, capsys) -> None:
    assert run_all(clone, [Slice("a")], lambda _: 0) == 0
    assert run_all(clone, [Slice("a", ("fuzz",))], lambda _: 1) == 1
    (clone / "code.py").write_text("mended")
    assert run_all(clone, [Slice("a", ("fuzz",))], lambda _: 0) == 0
    assert "a failed, and passed after a change" in capsys.readouterr().out


def test_a_test_that_is_edited_during_another_piece_ends_only_its_own_result(clone, capsys) -> None:
    (clone / "tests" / "ops").mkdir(parents=True)
    pieces = [Slice(name, tests=(f"tests/ops/test_{name}.py",)) for name in "abc"]

    def run(piece):
        if piece.name == "b":
            (clone / "tests" / "ops" / "test_a.py").write_text("new")
        return 0

    assert run_all(clone, pieces, run) == 1
    assert capsys.readouterr().out.splitlines()[-1].startswith("test-all: 2 of 3 pieces have passed")


def test_another_clone_goes_on_with_the_committed_record(clone, tmp_path_factory) -> None:
    (clone / ".gitignore").write_text("/build/\n")
    pieces, other, ran = [Slice("a", reads=(".ci/",)), Slice("b")], tmp_path_factory.mktemp("other"), []
    assert run_all(clone, pieces[:1], lambda _: 0) == 0
    for command in (["git", "add", "."], COMMIT, ["git", "clone", "-q", ".", other]):
        subprocess.run(command, cwd=clone, check=True)
    assert run_all(other, pieces, lambda piece: ran.append(piece.name) or 0) == 0
    assert ran == ["b"]


def test_a_record_with_a_merge_conflict_is_not_overwritten(clone) -> None:
    (clone / RECORD).parent.mkdir()
    (clone / RECORD).write_text("<<<<<<< HEAD")
    with pytest.raises(SystemExit, match="cannot read"):
        run_all(clone, [Slice("a")], lambda _: 0)
    assert (clone / RECORD).read_text() == "<<<<<<< HEAD"


def test_a_check_during_which_the_code_changed_is_not_recorded(clone) -> None:
    assert run_all(clone, [Slice("a")], lambda _: (clone / "code.py").write_text("")) == 1
    (clone / "code.py").unlink()
    assert run_all(clone, [Slice("a")], lambda _: 1) == 1


def test_each_slice_has_a_name_of_its_own_and_runs_targets_that_exist() -> None:
    slices = rota.read().pieces()
    targets = re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text("utf-8"), re.MULTILINE)
    assert len({each.name for each in slices}) == len(slices)
    assert all(rota.commands(each) for each in slices)
    assert {target for each in slices for target in each.make} <= set(targets)


def test_a_slice_that_test_all_leaves_out_is_covered_by_one_that_it_runs() -> None:
    plan = rota.read()
    assert {each.covered_by for each in plan.pieces()} <= {"", *(each.name for each in plan.everything())}


def test_a_merged_piece_takes_the_place_of_its_parts_with_all_their_tests() -> None:
    parts = (Slice("a", ("programs",), ("a.py",), reads=("x/",)), Slice("b", ("programs",), ("b.py",)), Slice("c"))
    plan = Rota(parts, {}, long_slices=(Slice("both", merges=("a", "b")),))
    both = Slice("both", ("programs",), ("a.py", "b.py"), reads=("x/",), merges=("a", "b"))
    assert plan.everything() == [parts[2], both]
    assert plan.slice("a") == parts[0]


def test_what_a_piece_reads_exists() -> None:
    assert [path for each in rota.read().pieces() for path in each.reads if not (ROOT / path).exists()] == []


def test_every_other_fault_file_has_workers_and_the_halves_swap() -> None:
    files = sorted((ROOT / "tests" / "fault").glob("test_*.py"))[:4]
    assert [workers_in_turn(file, 6) for file in files] == [0, 1, 0, 1]
    assert [workers_in_turn(file, 7) for file in files] == [1, 0, 1, 0]


def test_the_files_that_run_first_exist() -> None:
    assert [file for file in LONGEST_FIRST if not (ROOT / file).exists()] == []

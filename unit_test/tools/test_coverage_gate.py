"""The coverage gate: pure files must be whole, other packages may miss a tenth."""

from tools.checks.coverage_gate import shortfalls


def summary(lines: tuple[int, int], branches: tuple[int, int] = (0, 0)) -> dict[str, object]:
    return {
        "summary": {
            "covered_lines": lines[0],
            "num_statements": lines[1],
            "covered_branches": branches[0],
            "num_branches": branches[1],
        }
    }


def complaints(files: dict[str, object]) -> list[str]:
    return [str(shortfall) for shortfall in shortfalls({"files": files})]


def test_whole_files_pass() -> None:
    assert complaints({"libevrpc/balancing/a.py": summary((9, 9), (4, 4))}) == []


def test_one_missed_branch_of_a_pure_file_is_too_many() -> None:
    assert complaints({"center/core/deep/a.py": summary((1000, 1000), (999, 1000))}) == [
        "center/core/deep/a.py: 99.9 % of branches, wanted 100 %"
    ]


def test_each_pure_file_needs_its_own_coverage() -> None:
    files = {
        "libevrpc/balancing/whole.py": summary((1000, 1000)),
        "libevrpc/balancing/holed.py": summary((9, 10)),
    }
    assert complaints(files) == ["libevrpc/balancing/holed.py: 90.0 % of lines, wanted 100 %"]


def test_other_packages_are_taken_as_a_whole() -> None:
    files = {
        "libevrpc/net/a.py": summary((100, 100), (40, 40)),
        "libevrpc/net/b.py": summary((8, 20), (2, 4)),
    }
    assert complaints(files) == []


def test_lines_cannot_make_up_for_branches() -> None:
    assert complaints({"libevrpc/client/a.py": summary((100, 100), (8, 10))}) == [
        "libevrpc/client: 80.0 % of branches, wanted 90 %"
    ]


def test_a_file_without_code_is_whole() -> None:
    assert complaints({"libevrpc/balancing/__init__.py": summary((0, 0))}) == []

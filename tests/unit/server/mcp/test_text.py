"""A response says what was cut from it."""

from blixard.server.mcp.text import MAX_TEXT, join_fitting, select_lines


def test_a_list_is_cut_between_entries():
    assert join_fitting(["one", "two", "three"], 9) == "one\ntwo\n[1 more of 3 omitted]"


def test_the_range_names_the_returned_lines():
    line = "x" * (MAX_TEXT // 3) + "\n"
    assert select_lines([line] * 9, 4, 2000) == f"{line * 2}\n[lines 4 to 5 of 9]"


def test_a_start_beyond_the_end():
    assert select_lines(["a\n"] * 3, 50, 2000) == "The file has 3 lines."


def test_a_long_line_is_cut():
    assert f"of {MAX_TEXT + 1} characters of line 1 of 1" in select_lines(["x" * (MAX_TEXT + 1)], 1, 1)

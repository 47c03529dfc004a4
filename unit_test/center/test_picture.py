"""The geometry and the markup of the map of services."""

import random
import re
from itertools import combinations, pairwise
from xml.etree import ElementTree

import pytest

from center.monitoring.layout import BOX_WIDTH, LABEL_WIDTH, arrange
from center.monitoring.picture import Arrow, Box, draw


def graph(pairs, alone=()):
    names = sorted({name for pair in pairs for name in pair}.union(alone))
    boxes = [Box(name, "1/s", f"service?name={name}", False) for name in names]
    return boxes, [Arrow(source, target, "2/s", False) for source, target in pairs]


def random_graph(seed, boxes, arrows):
    names = [f"s{index}" for index in range(boxes)]
    return graph(random.Random(seed).sample([(a, b) for a in names for b in names], arrows), names)


def parse(boxes, arrows):
    return ElementTree.fromstring(f"<main>{draw(boxes, arrows)}</main>")


def numbers(text):
    return [int(each) for each in re.findall(r"-?\d+", text)]


def rectangles(page):
    """Return the left, top, right and bottom edge of each box, by its name."""
    found = {}
    for box in page.iterfind(".//a/g"):
        x, y, width, height = (int(box.find("rect").get(k)) for k in ("x", "y", "width", "height"))
        found[box.findtext("text")] = x, y, x + width, y + height
    return found


def arrow_groups(page):
    return {
        tuple(group.findtext("title").split(":")[0].split(" → ")): group
        for group in page.find(".//svg/g")
    }


def corners(group):
    """Return the ends of the pieces of a line; each piece stays in the rectangle of its ends."""
    points = []
    for command, values in re.findall(r"([MHC])([-\d ]+)", group.find("path").get("d")):
        points.append((int(values), points[-1][1]) if command == "H" else numbers(values)[-2:])
    return points


def overlap(a, b):
    return a[0] < b[2] and b[0] < a[2] and a[1] < b[3] and b[1] < a[3]


GRAPHS = {
    "chain": graph(list(pairwise("qwertyuiopas"))),
    "cycles": graph(["ab", "ba", "bc", "cd", "da", "cc", "xx"], "yz"),
    "hubs": graph([pair for n in range(20) for pair in (("in", f"s{n}"), (f"s{n}", "out"))]),
    "no arrows": random_graph(0, 50, 0),
    "largest": random_graph(0, 60, 150),
    **{f"seed {seed}": random_graph(seed, 5 + 3 * seed, 20 + seed) for seed in range(8)},
}


@pytest.mark.parametrize("name", GRAPHS)
def test_boxes_labels_and_lines_keep_clear_of_each_other(name):
    boxes, arrows = GRAPHS[name]
    page = parse(boxes, arrows)
    areas, groups = list(rectangles(page).values()), arrow_groups(page)
    assert (len(areas), len(groups)) == (len(boxes), len(arrows))
    pieces = set()
    for group in groups.values():
        label, points = group.find("text"), corners(group)
        x, y = int(label.get("x")), int(label.get("y"))
        assert label.text == "2/s"
        areas.append((x, y - 11, x + LABEL_WIDTH - 20, y + 3))
        pieces |= {(a, min(b, d), c, max(b, d)) for (a, b), (c, d) in pairwise(points)}
    assert not [pair for pair in combinations(areas, 2) if overlap(*pair)]
    for left, right in {(piece[0], piece[2]) for piece in pieces}:
        near = [area for area in areas if area[0] < right and left < area[2]]
        assert not [(p, a) for p in pieces if p[0] == left for a in near if overlap(p, a)]
    _, _, width, height = numbers(page.find(".//svg").get("viewBox"))
    for left, top, right, bottom in (*areas, *pieces):
        assert 0 < left <= right < width
        assert 0 < top <= bottom < height


@pytest.mark.parametrize("name", GRAPHS)
def test_an_arrow_joins_its_boxes_and_points_at_the_callee(name):
    page = parse(*GRAPHS[name])
    areas = rectangles(page)
    for (source, target), group in arrow_groups(page).items():
        tip, points = numbers(group.find("path[@class='head']").get("d"))[:2], corners(group)
        tail = points[-1 if areas[source] > areas[target] else 0]
        for (x, y), (left, top, right, bottom) in (tip, areas[target]), (tail, areas[source]):
            assert x in (left, right)
            assert top <= y < bottom


@pytest.mark.parametrize("seed", range(5))
def test_a_tree_runs_from_left_to_right_without_crossings(seed):
    rng = random.Random(seed)
    names = [f"s{index}" for index in rng.sample(range(30), 30)]
    pairs = [(rng.choice(names[:index]), names[index]) for index in range(1, 30)]
    layout = arrange(frozenset(names), frozenset(pairs))
    assert all(layout.boxes[source][0] < layout.boxes[target][0] for source, target in pairs)
    for a, b in combinations(layout.routes.values(), 2):
        assert a[0][0] != b[0][0] or (a[0][1] < b[0][1]) == (a[-1][1] < b[-1][1])


@pytest.mark.parametrize("name", ["cycles", "largest", "seed 7"])
def test_order_figures_and_alarms_move_nothing(name):
    def geometry(page):
        lines = {pair: corners(group) for pair, group in arrow_groups(page).items()}
        return [each.tag for each in page], page.find(".//svg").attrib, rectangles(page), lines

    boxes, arrows = GRAPHS[name]
    before = geometry(parse(boxes, arrows))
    arrange.cache_clear()
    boxes = [box._replace(note="9" * 50, is_alarm=box.name < "s3") for box in boxes[::-1]]
    arrows = [each._replace(label="9" * 50, is_alarm=each.target < "s3") for each in arrows[::-1]]
    assert geometry(parse(boxes, arrows)) == before


def test_a_small_picture_keeps_its_size_and_a_large_one_stays_legible():
    def scale(boxes, arrows):
        svg = parse(boxes, arrows).find(".//svg")
        return int(svg.get("width")) / numbers(svg.get("viewBox"))[2]

    assert scale(*graph(["ab", "bc"])) == scale(*GRAPHS["no arrows"]) == 1
    assert 0.8 < scale(*GRAPHS["largest"]) < 1
    assert draw([], []) == ""


def test_alarms_have_a_sign_lie_on_top_and_can_be_reached_by_a_link():
    boxes, arrows = GRAPHS["chain"]
    boxes = [box._replace(is_alarm=box.name == "s") for box in boxes]
    page = parse(boxes, [arrow._replace(is_alarm=arrow.source == "a") for arrow in arrows])
    assert page.findtext(".//g[@class='box bad']/text[@class='badge']") == "!"
    assert page.find(".//svg/g")[-1].findtext("text") == "! 2/s"
    targets = [f".//a[@id='{link.get('href')[1:]}']/g/text" for link in page.find("p")]
    assert list(map(page.findtext, targets)) == ["a", "s"]


def test_markup_and_control_characters_stay_text():
    text, shown = "<i>&\0\n\ud800", r"<i>&\x00\n\ud800"
    boxes, arrows = GRAPHS["chain"]
    page = parse(
        [*boxes, Box(text, text, '"><i>', True)], [*arrows, Arrow(text, text, text, False)]
    )
    assert page.find(".//i") is None
    assert [each.text for each in page.iter("text")].count(shown) == 3
    assert page.findtext("p/a") == shown
    assert '"><i>' in [link.get("href") for link in page.iter("a")]
    assert not any("style" in each.attrib for each in page.iter())


@pytest.mark.parametrize("letter", "iW注")
def test_a_long_name_keeps_its_ends_and_is_whole_in_the_title(letter):
    name = f"a.{letter * 250}.v2"
    link = parse([Box(name, "", "", False)], []).find(".//a")
    assert re.fullmatch(rf"a\.{letter}+…{letter}+\.v2", link.findtext("g/text"))
    assert int(link.find("g/text").get("textLength")) < BOX_WIDTH
    assert name in link.findtext("g/title")
    assert "href" not in link.attrib

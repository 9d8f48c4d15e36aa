"""The search for long holds still fits the sender checks. Its clock here counts its readings."""

import itertools
from random import Random

import pytest

from .senders import SURFACES, WORST, judged, tried, worst_mail


def standing_still() -> float:
    return 0.0


@pytest.mark.parametrize("name", SURFACES)
async def test_the_checks_raise_nothing_for_any_shape(name: str) -> None:
    surface = SURFACES[name]
    shapes = [shape for shape, _ in tried(surface, Random(1), 10)]
    for shape in Random(1).sample(shapes, 10):
        await judged(surface.mail_of(shape.text(300)), standing_still)


@pytest.mark.parametrize(
    ("name", "summary", "steps_min"),
    [
        ("header-signed-fields", "spf=none dkim=permerror,permerror,permerror,permerror,permerror dmarc=none", 150),
        ("header-short-lines", "spf=none dkim=none dmarc=permerror", 50),
        ("body", "spf=none dkim=fail,fail dmarc=none", 120),
        ("results", "spf=none dkim=none dmarc=none", 100),
        ("key", "spf=none dkim=fail,fail,fail,fail,fail dmarc=none", 5),
        ("spf-terms", "spf=neutral dkim=none dmarc=none", 900),
        ("dmarc", "spf=pass dkim=none dmarc=permerror", 80),
    ],
)
async def test_the_worst_mail_is_checked_in_many_steps_with_the_same_results(
    name: str, summary: str, steps_min: int
) -> None:
    """A turn is over at each reading of the clock. Each step then takes two passes, and the mail is checked twice."""
    mail = worst_mail(name)
    at_once, few = await judged(mail, standing_still)
    in_steps, many = await judged(mail, itertools.count().__next__)
    assert (in_steps, in_steps.summary) == (at_once, summary)
    assert len(many) - len(few) >= 4 * steps_min


def test_each_surface_has_a_worst_mail() -> None:
    assert {surface for surface, *_ in WORST.values()} == SURFACES.keys()

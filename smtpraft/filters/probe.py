"""Tries the filters for `config check` or a reload: connects to the milters, and imports and creates the handlers."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from typing import Final

from smtpraft.config import Config, FilterKind, filter_problems
from smtpraft.filters.catalog import ConfiguredFilter, catalog_of
from smtpraft.filters.interface import FilterFailed

PROBE_S: Final = 10.0
MILTER_AT_RELOAD_S: Final = 2.0  # a milter that is down must not delay the reload for long


def probe_filters(config: Config) -> tuple[list[str], list[str]]:
    """Return the problems and the warnings. Entries with invalid settings are left to `config.find_problems`."""
    with contextlib.redirect_stdout(sys.stderr):  # a handler's output must not mix with the command's
        return asyncio.run(_probe_all(catalog_of(config.smtp, config.delivery.nameservers)))


async def probe_for_reload(catalog: list[ConfiguredFilter]) -> tuple[list[str], list[str]]:
    """Return the problems and the warnings of the milters and handlers.

    A milter's failure is only a warning, because each session connects anew. Block lists are not asked.
    """
    milters = [_probe(each, MILTER_AT_RELOAD_S) for each in catalog if each.kind is FilterKind.MILTER]
    doubts = [text for failures, warnings in await asyncio.gather(*milters) for text in (*failures, *warnings)]
    problems, warnings = await _probe_all([each for each in catalog if each.kind is FilterKind.HANDLER])
    return problems, doubts + warnings


async def _probe_all(catalog: list[ConfiguredFilter]) -> tuple[list[str], list[str]]:
    results = [await _probe(each, PROBE_S) for each in catalog if not any(filter_problems(each.kind, each.entry))]
    return [text for problems, _ in results for text in problems], [text for _, texts in results for text in texts]


async def _probe(each: ConfiguredFilter, timeout_s: float) -> tuple[list[str], list[str]]:
    place = f"smtp.{each.kind.value}: {each.entry.use!r}"
    try:
        async with asyncio.timeout(timeout_s):
            return [], [f"{place}: {warning}" for warning in await each.instance().probe()]
    except TimeoutError:
        return [f"{place}: it did not answer within {timeout_s:g} s"], []
    except FilterFailed as error:
        return [f"{place}: {error}"], []
    except (Exception, SystemExit) as error:
        return [f"{place}: it raised {type(error).__name__}: {error}"], []

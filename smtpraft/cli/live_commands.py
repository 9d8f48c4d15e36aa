"""`smtpraft events`, `where`, `trace` and `top`: watch the cluster's activity and follow a message."""

from __future__ import annotations

import contextlib
import os
import re
import sys
import time
from argparse import Namespace
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlencode

from smtpraft.admin.client.api import ApiClient, EndpointError, HttpResponse, require_filters
from smtpraft.admin.client.exits import CommandError, Exit
from smtpraft.admin.client.output import as_json, print_json, print_rows, printable
from smtpraft.cli.queue import checked_text, filters_of

if TYPE_CHECKING:
    import curses

REFRESH_S: Final = 1.0
BARS: Final = " ▁▂▃▄▅▆▇█"
RESULTS_PER_REQUEST: Final = 200
_WORD: Final = re.compile(r"[^\W\d]+")
_QUEUE_OR_RECEIVED_ID: Final = re.compile(r"[A-Za-z0-9-]+")


def events(client: ApiClient, arguments: Namespace) -> int:
    """Print the event stream of the first endpoint that answers, until the stream ends or the user presses Ctrl-C."""
    query = {"topics": os.fsencode(arguments.topics)} | ({"after": b"0"} if arguments.recent else {})
    for seen, (name, event) in enumerate(client.stream(f"/v1/events?{urlencode(query)}"), start=1):
        if name == "dropped":
            raise CommandError(Exit.TEMPFAIL, f"read too slowly: {event.get('missed')} events were lost")
        if name == "closing":
            raise CommandError(Exit.UNAVAILABLE, "the node is stopping; use another endpoint")
        if arguments.write_out == "json":
            print(as_json(event), flush=True)
        else:
            stamp = time.strftime("%H:%M:%S", time.localtime(float(event["time"])))
            print(f"{stamp}  {event['kind']:<12}  {printable(str(event['text']))}", flush=True)
        if arguments.count and seen >= arguments.count:
            return Exit.OK
    raise CommandError(Exit.UNAVAILABLE, "the event stream ended: the node has stopped, or the network failed")


def where(client: ApiClient, arguments: Namespace) -> int:
    """Print which nodes hold a message: in the log, synced, applied, in the queue."""
    found = _message(client.request("GET", f"/v1/queue/{_id(arguments)}/where"))
    if arguments.write_out == "json":
        print_json(found)
        return Exit.OK
    print(
        f"{found['id']} is entry {found['index']}; synced on {len(found['synced_on'])} of {len(found['nodes'])} nodes"
    )
    rows = [
        (
            row["id"],
            *(_yes(row.get(key)) for key in ("in_log", "synced", "applied", "queued")),
            row.get("state") or "-",
            row.get("owner") or "-",
        )
        if row["answers"]
        else (row["id"], "no answer", "", "", "", "", "")
        for row in found["nodes"]
    ]
    print_rows(("NODE", "IN LOG", "SYNCED", "APPLIED", "QUEUED", "STATE", "OWNER"), rows, arguments.write_out)
    return Exit.OK


def trace(client: ApiClient, arguments: Namespace) -> int:
    """Print the story of the message with an id, or those of the mail that a search finds."""
    filters = filters_of(arguments, client)
    if arguments.id is None and not filters:
        raise CommandError(Exit.USAGE, "say what to find: an id, a Message-ID, an address, or a filter such as --since")
    if not filters and not arguments.id.strip():
        raise CommandError(Exit.NO_SUCH, "no such message: the id is empty")
    if not filters and _QUEUE_OR_RECEIVED_ID.fullmatch(arguments.id.strip()):
        answer = client.request("GET", f"/v1/queue/{_id(arguments)}/trace")
        if answer.status != 404:
            return _trace_one(_message(answer), arguments.write_out)
    if arguments.id is not None:
        filters["q"] = checked_text("what to find", arguments.id)
    found = _search(client, filters, arguments.limit)
    if arguments.write_out == "json":
        if found["results"] or arguments.id is None or not _QUEUE_OR_RECEIVED_ID.fullmatch(arguments.id.strip()):
            print_json(found)
    else:
        for place, result in enumerate(found["results"]):
            print("\n" * (place > 0) + "\n".join(map(printable, _heading(result))))
            _print_steps(result["steps"], arguments.write_out)
    notes = list(map(printable, _shortcomings(found)))
    if not found["results"]:
        verdict = f"{'the answer is incomplete: nothing was found' if notes else 'no such message'} in the cluster"
        begins = f", whose history begins at {_time(found['since'])}" if found["since"] else ""
        if arguments.id is not None and _WORD.fullmatch(arguments.id.strip()):
            notes.append("a part of an address finds nothing: write all of it, as in ann@example.org, or a domain")
        raise CommandError(Exit.NO_SUCH, verdict + begins, *notes)
    for note in notes:
        print(f"smtpraft: {note}", file=sys.stderr)
    return Exit.OK


def _trace_one(found: dict[str, Any], style: str) -> int:
    if style == "json":
        print_json(found)
        return Exit.OK
    print(
        f"{found['id']} is entry {found['index']}; synced on {', '.join(found['synced_on']) or 'no node that answers'}"
    )
    _print_steps(found["steps"], style)
    return Exit.OK


def _search(client: ApiClient, filters: dict[str, str], limit: int) -> dict[str, Any]:
    """Return the last page of a search, with the results and the silent nodes of all its pages."""
    results: list[object] = []
    unanswered: dict[str, None] = {}
    while True:
        query = filters | {"limit": str(min(limit - len(results), RESULTS_PER_REQUEST))}
        answer = client.request("GET", f"/v1/search?{urlencode(query)}")
        if answer.status == 404:
            raise CommandError(Exit.NO_SUCH, f"no such message; {answer.endpoint} must be upgraded to search for more")
        if answer.status == 400:
            raise CommandError(Exit.USAGE, answer.error())
        page = _message(answer)
        require_filters(answer, filters.keys() - {"q", "after"})
        results += page["results"]
        unanswered |= dict.fromkeys(page["unanswered"])
        if not page["next"] or len(results) >= limit:
            return page | {"results": results, "unanswered": list(unanswered)}
        filters = filters | {"after": page["next"]}


def _heading(result: dict[str, Any]) -> list[str]:
    more = result["recipient_count"] - len(shown := result["recipients"][:10])
    recipients = ", ".join(f"<{address}>" for address in shown) + (f" and {more} more" if more else "")
    size = f", {result['size_bytes']} bytes" if result["size_bytes"] else ""
    return [
        "  ".join(filter(None, (result["id"], result["state"], result["message_id"]))),
        f"from <{result['sender']}>{f' to {recipients}' if recipients else ''}{size}",
        *([f"for {about} only; for all: smtpraft trace {result['id']}"] if (about := result.get("about")) else []),
    ]


def _print_steps(steps: list[dict[str, Any]], style: str) -> None:
    rows = [(_time(step["time"]), step["what"], step["node"] or "-", step["text"]) for step in steps]
    print_rows(("TIME", "WHAT", "NODE", "FACTS"), rows, style)


def _shortcomings(found: dict[str, Any]) -> Iterator[str]:
    """Yield what the results of a search may lack."""
    if found["unanswered"]:
        yield f"no answer from {', '.join(found['unanswered'])}: mail that was refused there is missing"
    for problem in found["problems"]:
        yield f"{problem['node']}: {problem['text']}" + (f" ({_time(problem['time'])})" if problem["time"] else "")
    for gap in found["gaps"]:
        yield f"no node that answers has the history from {_time(gap['since'])} to {_time(gap['until'])}"
    if found["next"]:
        yield "there may be more: raise --limit, or narrow the search"


def _time(seconds: float | None) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(seconds)) if seconds else "-"


def _id(arguments: Namespace) -> str:
    text = str(arguments.id).strip()
    if not text.isascii() or not text.replace("-", "").isalnum():
        raise CommandError(Exit.NO_SUCH, f"{printable(text)}: no such message")
    return text


def _message(answer: HttpResponse) -> dict[str, Any]:
    if answer.status == 404:
        raise CommandError(Exit.NO_SUCH, answer.error())
    if answer.status != 200:
        raise answer.failure()
    return dict(answer.json())


def _yes(value: object) -> str:
    return "yes" if value else "no"


# ---- top ------------------------------------------------------------------------------------------------------------


def top(client: ApiClient, arguments: Namespace) -> int:
    """Show the cluster overview every second until `q`; print it only once with `--once` or without a terminal."""
    if arguments.write_out == "json":
        print_json(_overview(client))
        return Exit.OK
    if arguments.once or not (sys.stdout.isatty() and sys.stdin.isatty()):
        print("\n".join(text for text, _ in lines_of(_overview(client), 100)))
        return Exit.OK
    try:
        import curses
    except ImportError:
        raise CommandError(Exit.UNAVAILABLE, "this Python lacks the module curses: use `smtpraft top --once`") from None
    with contextlib.suppress(KeyboardInterrupt):
        curses.wrapper(_show, lambda: _overview(client))
    return Exit.OK


def _overview(client: ApiClient) -> dict[str, Any]:
    answer = client.request("GET", "/v1/overview")
    if answer.status != 200:
        raise answer.failure()
    return dict(answer.json())


def _show(screen: curses.window, overview: Callable[[], dict[str, Any]]) -> None:
    import curses

    with contextlib.suppress(curses.error):
        curses.curs_set(0)
        curses.use_default_colors()
    styles = {"head": curses.A_BOLD, "bad": curses.A_REVERSE, "soft": curses.A_DIM, "": curses.A_NORMAL}
    screen.timeout(int(REFRESH_S * 1000))
    while True:
        height, width = screen.getmaxyx()
        try:
            lines = lines_of(overview(), width - 1)
        except (CommandError, EndpointError) as error:
            lines = [(f"no endpoint answers: {error}", "bad")]
        screen.erase()
        for row, (text, style) in enumerate([*lines, ("", ""), ("q: quit", "soft")][: height - 1]):
            with contextlib.suppress(curses.error):  # the window may have just shrunk
                known = text.encode(screen.encoding, "smtpraft").decode(screen.encoding)
                screen.addnstr(row, 0, known, max(1, width - 1), styles[style])
        screen.refresh()
        if screen.getch() in (ord("q"), 27):
            return


def lines_of(view: dict[str, Any], width: int) -> list[tuple[str, str]]:
    """Return the lines of the `top` screen, each with its style: `head`, `bad`, `soft` or ""."""
    cluster, now, queue = view["cluster"], view["history"]["now"], view["queue"]
    whole = cluster["up"] == len(view["nodes"]) and cluster["has_quorum"]
    state = f"{cluster['up']} of {len(view['nodes'])} nodes" + ("" if cluster["has_quorum"] else ", NO MAJORITY")
    since = f" for {_span(view['time'] - cluster['leader_since'])}" if cluster["leader_since"] else ""
    leads = f"{cluster['leader_id']} leads{since}" if cluster["leader_id"] else "nobody leads"
    rates = f"accepted {now['accepted']:g}/s  delivered {now['delivered']:g}/s  not delivered {now['failed']:g}/s"
    waits = f"queue  queued {queue['queued']}  deferred {queue['deferred']}  held {queue['held']}"
    head = (
        f"{'NODE':<12} {'ROLE':<12} {'TERM':>5} {'COMMIT':>10} {'BEHIND':>7} {'SYNC P99':>9} {'DISK':>9} {'CLIENTS':>8}"
    )
    lines = [
        (f"smtpraft {view['version']}  {state}  term {cluster['term']}  {leads}", "head" if whole else "bad"),
        (f"{rates}  dot to 250 p50 {_ms(now['ack_p50_ms'])} p99 {_ms(now['ack_p99_ms'])}", ""),
        (_spark(view["history"]["accepted"], width), "soft"),
        (f"{waits}  oldest {_span(queue['oldest_age_s'])}", ""),
        ("", ""),
        (f"{head} {'MAIL':>7}", "head"),
    ]
    for node in view["nodes"]:
        if node["state"] != "up":
            lines.append((f"{node['id']:<12} {node['state']}", "bad"))
            continue
        free = 100 * node["free_bytes"] // max(1, node["size_bytes"])
        disk = node["disk"] if node["disk"] != "ok" else f"{free}% free"
        log = f"{node['id']:<12} {node['role']:<12} {node['term']:>5} {node['commit_index']:>10} {node['lag']:>7}"
        work = f"{_ms(node['sync_p99_ms']):>9} {disk:>9} {node['connections']:>8} {node['owned']:>7}"
        lines.append((f"{log} {work}", ""))
    if view["destinations"]:
        lines += [("", ""), (f"{'DESTINATION':<50} {'WAITING':>8} {'OPEN':>5}", "head")]
        for one in view["destinations"]:
            why = f"  {printable(one['down'])}" if one["down"] else ""
            lines.append((f"{printable(one['name'])[:50]:<50} {one['waiting']:>8} {one['connections']:>5}{why}", ""))
    return lines


def _spark(values: list[float], width: int) -> str:
    shown = values[-max(1, width) :]
    most = max(shown, default=0) or 1
    return "".join(BARS[round(value / most * (len(BARS) - 1))] for value in shown)


def _ms(value: float | None) -> str:
    return "-" if value is None else f"{value:.1f}ms"


def _span(seconds: float | None) -> str:
    if seconds is None:
        return "-"
    whole = max(0, int(seconds))
    for unit, size in (("d", 86_400), ("h", 3600), ("min", 60)):
        if whole >= size:
            return f"{whole // size} {unit}"
    return f"{whole} s"

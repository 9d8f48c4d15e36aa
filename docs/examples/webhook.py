"""Posts each event of the feed of outcomes to a URL, in order, until that answers with 2xx.

    python3 webhook.py URL CURSOR_FILE TOKEN_FILE NODE...

A NODE is an admin address, such as http://10.0.0.1:8025. An event can be posted again: the receiver knows it by `id`.
Where events may be missing, it gets {"what": "gap"}.
"""

from __future__ import annotations

import http.client
import json
import os
import sys
import time
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

PAUSE_S_MAX = 60


class NoRedirects(urllib.request.HTTPRedirectHandler):
    """urllib would follow a redirect with a GET, whose success does not mean that the event was taken."""

    def redirect_request(self, *_: Any, **__: Any) -> None:
        return None


def fetch(url: str, headers: dict[str, str], body: bytes | None = None) -> bytes:
    request = urllib.request.Request(url, body, headers)  # noqa: S310 -- the URLs are the operator's
    with urllib.request.build_opener(NoRedirects).open(request, timeout=40) as reply:
        return bytes(reply.read())


def read_page(nodes: list[str], token: str, cursor: str) -> Any:
    while True:
        try:
            url = f"{nodes[0]}/v1/outcomes?wait=25&after={cursor}"
            return json.loads(fetch(url, {"Authorization": f"Bearer {token}"}))
        except (OSError, http.client.HTTPException) as error:
            if isinstance(error, urllib.error.HTTPError) and error.code in (400, 401, 403, 410):
                sys.exit(f"{nodes[0]}: {error.read().decode()}")
            print(f"{nodes[0]}: {error}; trying the next node", file=sys.stderr)
            nodes.append(nodes.pop(0))
            time.sleep(0.5)


def post(url: str, event: object) -> None:
    pause_s = 0.25
    while True:
        try:
            fetch(url, {"Content-Type": "application/json"}, json.dumps(event).encode())
            return
        except (OSError, http.client.HTTPException) as error:
            print(f"{url}: {error}; trying again", file=sys.stderr)
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, PAUSE_S_MAX)


def main(url: str, cursor_file: str, token_file: str, *addresses: str) -> None:
    file, token, nodes = Path(cursor_file), Path(token_file).read_text("utf-8-sig").strip(), list(addresses)
    while True:
        page = read_page(nodes, token, file.read_text().strip() if file.exists() else "")
        for event in [{"what": "gap"}] * page["gap"] + page["events"]:
            post(url, event)
        with open(f"{file}.new", "w") as new:  # only now: a crash repeats the page, and loses nothing
            print(page["next"], file=new, flush=True)
            os.fsync(new.fileno())
        os.replace(new.name, file)


if __name__ == "__main__":
    if len(sys.argv) < 5:
        sys.exit(__doc__)
    try:
        main(*sys.argv[1:])
    except KeyboardInterrupt:
        sys.exit(130)

"""Sends a message by HTTP, and prints its events as they come, until it is interrupted.

    python3 send.py TOKEN_FILE KEY NODE... < message.json

A NODE is an address of `send.listen`, such as https://mx1.example.org. With the same KEY, a second run sends nothing.
"""

from __future__ import annotations

import http.client
import json
import sys
import time
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any


def ask(nodes: list[str], path: str, headers: dict[str, str], body: bytes | None = None) -> Any:
    """Try one node after the other, until one accepts or refuses the request."""
    while True:
        try:
            request = urllib.request.Request(nodes[0] + path, body, headers)  # noqa: S310 -- the URLs are yours
            with urllib.request.urlopen(request, timeout=40) as answer:  # noqa: S310
                return json.load(answer)
        except (OSError, http.client.HTTPException) as error:
            if isinstance(error, urllib.error.HTTPError) and error.code < 500 and error.code not in (408, 429):
                sys.exit(f"{nodes[0]}: {error.code} {error.read().decode()}")
            print(f"{nodes[0]}: {error}; trying the next node", file=sys.stderr)
            nodes.append(nodes.pop(0))
            time.sleep(1)


def main(token_file: str, key: str, *addresses: str) -> None:
    nodes, login = list(addresses), {"Authorization": f"Bearer {Path(token_file).read_text('utf-8-sig').strip()}"}
    headers = {**login, "Content-Type": "application/json", "Idempotency-Key": key}
    sent = ask(nodes, "/v1/messages", headers, sys.stdin.buffer.read())  # the key makes each further try harmless
    print("queued as", sent["id"], "refused:", sent["refused"], flush=True)
    cursor = ""  # a real program saves it, and reads the feed once for all its messages
    bounced: set[str] = set()  # a bounce is final, although `delivered` may follow it
    while True:
        page = ask(nodes, f"/v1/outcomes?wait=25&after={cursor}", login)
        for event in page["events"]:
            if event["queue_id"] != sent["id"]:
                continue
            recipients = [each for each in event["recipients"] if each not in bounced]
            if recipients or not event["recipients"]:  # a report may name nobody
                print(event["what"], *recipients, event["reply"], flush=True)
            if event["what"] == "bounced":
                bounced.update(recipients)
        cursor = page["next"]


if __name__ == "__main__":
    if len(sys.argv) < 4:
        sys.exit(__doc__)
    try:
        main(*sys.argv[1:])
    except KeyboardInterrupt:
        sys.exit(130)

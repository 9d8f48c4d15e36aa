"""The recipes of docs/in-front.md, typed from that page, with the real servers."""

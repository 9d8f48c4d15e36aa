"""Compares smtpraft with other systems on this machine: `make bench-peers`.

Runs the suites of `smtpraft bench`, and the same loads against Postfix and etcd, in alternating
rounds. Ratios are taken within a round, because a machine's speed drifts. The results are stored in `figures.json`,
from which `document` generates the tables and charts of `docs/performance.md` and `benches/README.md`.
"""

"""Mutation tests: known bugs are planted one at a time into a copy of the package, and the simulator must catch each.

`bank` lists the bugs. `hunt` plants one, `building` compiles it if it is in a compiled module, and `days` runs seeds
against it with the fast path on. `python -m tests.simulation.planted` hunts them all and writes the table of
`docs/planted-bugs.md`.
"""

from __future__ import annotations

"""Known ways to get this wrong, planted one at a time into a copy of the package: the simulator must see each.

`bank` has the bugs. `hunt` plants one, `building` compiles it if it is in a compiled module, and `days` looks for it
with the lane on. `python -m tests.simulation.planted` hunts them all and writes the table of `docs/planted-bugs.md`.
"""

from __future__ import annotations

"""The cluster's document inside a node: changing it, and following it.

change  →  draft in the log  →  each member tries it  →  compare-and-set  →  each member applies it  →  answer
`changes.py`                    `trials.py`                                  `follower.py`

Files, processes and clocks are behind `host.py`, so that the simulator runs all of it.
"""

"""A node's settings: loading and checking them, advice, reload, and the comparison with other members.

`document/` follows the cluster's document, `gate` stops mail while the settings may be out of date, and `signing`
builds the DKIM signer from them.

Nodes that run from files compare their mail settings when they connect or reload. Each node saves the others' settings
on disk. So a node that lacks a domain defers its mail instead of refusing it. On a reload, the node checks its files on
a thread, tells the other members about the new settings, and then switches to those settings atomically.
"""

"""The commands for the cluster's document: `smtpraft config` and `smtpraft domain`.

commands   `config set`, `unset`, `add`, `remove`, `apply`, `history` and `undo`
editor     `config edit`
inspection `config show`
listing    prints the settings of a node, for `config show`
check      `config check`
adoption   `config adopt`, `export` and `detach`: from the nodes' files to the document, and back
files      writes a node's file and exported keys
domains    `smtpraft domain`
effective  the settings that hold for a local node, for commands that check or show them
remote     the requests, and what to print about their results
"""

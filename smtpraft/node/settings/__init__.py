"""A node's settings: loading and checking them, advice, reload, and the comparison with other members."""

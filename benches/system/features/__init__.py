"""The suite `features`: times every command and route on three nodes, at a usual size and at ten times that.

suite        starts `rounds` in namespaces of its own, and makes the table
rounds       times the steps
cases.toml   the features with their sizes and steps, and what is left out
cases        reads that file
site         the nodes, and the values that steps name
fills        grows each feature to its size
"""

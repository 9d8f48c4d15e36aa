"""The servers that nodes connect to: scripted ones, and real programs."""

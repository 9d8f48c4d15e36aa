"""Counts the calls and bytecodes of one message on three nodes and their child processes, by stage.

__main__    the command
counting    runs rows of real mail on nodes that have the probe
probe/      counts in each Python process of a node
stages      the stage that each function belongs to
guard       compares the counts of a lone message with those in recorded.json
"""

"""Checks that a node's memory stays level over many messages, and that it is bounded with many slow deliveries.

__main__    the command: runs both rows in namespaces of their own, and compares them with their targets
steady      the row `steady`: a mix of mail, with a sample after each tenth

The row `texts` is the load of that name in `mixed`.
"""

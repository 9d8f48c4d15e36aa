"""The history of mail: what each node keeps of the messages that it has applied and of its refusals, and the search.

    archive    files of blocks with an index, bounded by age and bytes
    scanning   what both archives share: blocks, terms, and the scan for a query
    reports    compares a late bounce or a complaint with its original
    story      what became of a message, or of some of its recipients
    accepted   the queue's journal in an archive, and the stories in it
    outcomes   the results of deliveries in that archive, in the log's order
    refusals   refused mail in an archive
    keeper     the thread that writes and reads both, so that mail never waits for them
    search     asks all nodes, and merges their answers
    feed       the outcomes after a cursor, from whichever node has them
    node       connects all this to a node

Nothing here is replicated, and nothing that is replicated depends on it.
"""

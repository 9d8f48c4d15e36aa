"""Random days of mail, on which `status` is scored. All rates here are assumptions.

    replies      what servers answer
    site         who sends to whom, and the failures of an ordinary day
    faults       what may go wrong
    day          one day from a seed: a site, perhaps a fault, and the events in order
    servers      the answer that each attempt gets, and the harm that the fault does
    model        plays a day through the product's judge, with a model of the queue
    real_nodes   plays a day through three real nodes
    scores       the verdict on one day, and the rates over many

tests/README.md has the scores and their limits.
"""

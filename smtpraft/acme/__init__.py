"""Certificates by ACME (RFC 8555). Each node orders and renews its own, with its own account; Raft is not involved.

In the node:

    renewal       decides when to order, and holds the current certificate and the last error
    window        follows the time at which the authority wants the certificate renewed
    schedule      the times of renewals and retries
    store         the keys, the certificate and an unfinished order, in `data_dir/acme/`
    challenges    the pending HTTP-01 challenges of all members
    listener      serves those challenges on port 80
    process       starts a child process for each talk with the authority
    messages      what the node and the child send each other

In the child, which alone imports the ACME library:

    child         its main function
    order         the steps of an order
    renewal_info  the request for renewal information (RFC 9773)
    authority     sends requests, and repeats them while the authority is busy
    responses     reads problem documents and `Retry-After`
    failures      the text and the remedy of each error
"""

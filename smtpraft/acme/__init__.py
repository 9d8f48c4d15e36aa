"""Certificates by ACME (RFC 8555). Each node orders and renews its own, with its own account; Raft is not involved.

renewal     decides when to order, and holds the current certificate and the last error
schedule    the times of renewals and retries
store       the keys and the certificate in `data_dir/acme/`
challenges  the pending HTTP-01 challenges of all members
listener    serves those challenges on port 80
process     runs one order in a child process
order       that child process; the only module that imports the ACME library
messages    what the node and the child send each other
"""

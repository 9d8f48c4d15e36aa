"""Lists the DNS records that the cluster needs, and checks the published ones against them.

child      runs the check for a node's status page
process    starts that child
survey     checks all records of a configuration
planned    lists the records of a cluster that does not run yet, for `smtpraft setup`
nodes      finds the nodes' host names and source addresses, and compares their DKIM keys
needed     checks the A, AAAA, PTR, MX, SPF, DKIM and DMARC records
sources    compares the addresses that mail leaves from with the published ones
named      finds the host names and addresses of the sources that routes name
certified  checks the records that follow from the certificates: the submission name and TLSA
presence   finds out whether a published address leads to a node
proposed   DNS as it will be with the proposed records
mtasts     checks a domain's own MTA-STS policy
spf        evaluates an SPF record for an IP address
zone       prints records as a zone file
record     a record with its state, and its zone file syntax
"""

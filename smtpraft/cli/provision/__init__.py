"""The parts of `smtpraft setup`: a plan of the cluster, a folder for each node, and its installation on a machine.

plan       describes the nodes and their settings
options    parses options and answers: domains, nodes, mail stores, settings
domain     makes the plan for a new domain
keys       generates keys, and writes private files
text       formats a node's configuration file
folders    writes a folder for each node
install    copies a folder to /etc/smtpraft, and starts the node
systemd/   the units; a link to deploy/systemd, so that a wheel has them
"""

"""The parts of `setup`, `init`, `join` and `restore`: a plan, a node's folder, and its installation on a machine.

plan       describes the nodes and their settings
options    parses options and answers: domains, nodes, mail stores, settings
domain     makes the plan for a new domain
keys       generates keys, and writes private files
text       formats a node's configuration file
folders    writes a folder for each node
install    copies a folder to /etc/smtpraft, and starts the node
units      the systemd units that a machine lacks, or has from an earlier release
moving     rewrites a node's settings for another name and address
machine    the steps that make this machine a node, with systemd or without
founding   begins a cluster with a random id
child      the node that runs during a command with --no-install
records    the DNS records to publish
systemd/   the units; a link to deploy/systemd, so that a wheel has them
"""

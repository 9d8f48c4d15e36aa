"""Code shared by all commands, including `serve`. It uses only the standard library, so that commands start fast.

api        the client of the admin API
local_node finds the admin endpoint of the local node
toml_file  reads a configuration file as TOML
textfile   reads the files that the operator gives a command
output     formats results
exits      exit statuses, and the error that carries one
"""

"""The greylist and the recipient limits, shared by all nodes in memory. Strangers cause no entry in the log."""

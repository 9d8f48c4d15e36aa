"""The filters that an operator configures, and the process in which they run. Imported only if there is one."""

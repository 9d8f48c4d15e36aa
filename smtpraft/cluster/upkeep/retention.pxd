# Cython types for retention.py. The pure-Python implementation does not use this file.

import cython

from smtpraft.consensus.progress cimport Progress


@cython.locals(member=Progress, needed=list)
cpdef retain_index(object core, object last_contact_at, double now, object prev_index, object hold_index)

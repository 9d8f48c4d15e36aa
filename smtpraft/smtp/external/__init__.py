"""The session's side of the filters that run in the filter process. Imported only if such a filter is configured.

Filters begin at MAIL, so the greeting never waits for one. The node kills the filter process if a filter call overruns
its timeout by a second. The filter process tells the node which handler it is about to call. After a hang or crash, the
node therefore knows which handler is at fault. A new filter process replays the other interrupted transactions. A
message's log entry holds the filters' whole result.
"""

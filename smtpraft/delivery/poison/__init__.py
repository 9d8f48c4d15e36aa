"""Poison messages: mail that would crash or freeze the node that delivers it is held instead.

These steps always run in the sandbox, in their order of arrival: converting a message; writing a notification; and
parsing a notification, or a converted or rewritten message, for DKIM signing (the sandbox gets no private keys). So
does rewriting `From:` for `send_as`, if the header needs repair, or exceeds 4 KiB or 100 lines, or `From:` exceeds 256
bytes. A step that fails is tried once more, in another child process. A frozen child holds no message.

After two crashes of workers, the affected messages are sent one at a time, to find the culprit. After five crashes in a
row it is held; after five kills from outside it is deferred.
"""

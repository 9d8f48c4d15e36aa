"""Poison messages: mail that would crash or freeze the node that delivers it is held instead.

These steps always run in the sandbox, in their order of arrival: converting a message; writing a notification; and
parsing a notification, or a converted or rewritten message, for DKIM signing (the sandbox gets no private keys). So
does rewriting `From:` for `send_as`, if the header needs repair, or exceeds 4 KiB or 100 lines, or `From:` exceeds 256
bytes. A step that fails is tried once more, in another child process. A frozen child holds no message.

After two crashes of worker processes, the affected messages are sent one at a time, to find the message that causes
them. That message is held after five crashes in a row. If the workers were killed from outside, it is only deferred.
"""

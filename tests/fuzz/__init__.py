"""The compiled and plain parsers must agree on untrusted input, however it is chunked."""

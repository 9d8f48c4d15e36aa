"""Tests of `smtpraft check`."""

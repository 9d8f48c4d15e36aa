"""aiosmtpd's own tests against our session. `test_aiosmtpd.py` starts them."""

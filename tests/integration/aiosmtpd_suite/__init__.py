"""aiosmtpd's own tests against our two engines. `test_aiosmtpd.py` starts them."""

"""The built-in checks of an SMTP session. `chain` runs them, and `builtin` lists them."""

"""SMTP in separate processes (`smtp.workers`): the workers, their supervisor, and the protocol between them."""

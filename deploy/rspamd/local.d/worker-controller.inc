# The web interface asks for no password on loopback, which the container shares with its machine.
enabled = false;

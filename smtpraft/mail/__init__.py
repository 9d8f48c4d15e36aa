"""The syntax of mail, as all parts share it: addresses, domains and line ends."""

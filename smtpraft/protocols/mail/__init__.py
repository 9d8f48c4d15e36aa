"""Mail syntax shared by all parts: addresses, domains, headers and line ends."""

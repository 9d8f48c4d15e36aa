"""The standards that mail rests on: addresses and headers, DNS, DKIM, TLS. They hold no state of the cluster."""

"""Power cuts of real kernels: `make test-power`."""

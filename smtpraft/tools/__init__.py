"""The benchmark, the demonstration and the simulator. No node runs them."""

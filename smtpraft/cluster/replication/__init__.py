"""The driver, which connects the consensus core to the disk, the network and the state machine."""

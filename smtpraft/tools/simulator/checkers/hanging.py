"""Checks L8: a leader whose disk hangs transfers leadership, if it knows a voter with a working disk."""

from __future__ import annotations

from smtpraft.cluster.replication.driver import Driver
from smtpraft.consensus import Role
from smtpraft.tools.simulator.checkers.specification_node import SpecifiedNode
from smtpraft.tools.simulator.violation import Violation


class HangingLeader:
    """Checks one node for L8 at every tick."""

    def __init__(self, node: Driver) -> None:
        self._node = node
        self._ticks = 0
        """The ticks for which the leader could have started a transfer but has not."""
        self._asked = 0

    def look(self) -> None:
        """Check the node after a tick.

        Raises:
            Violation: the leader has not started a transfer for two election timeouts.
        """
        node, core = self._node, self._node.core
        assert isinstance(core, SpecifiedNode)
        timeout_s = node.options.election_timeout_ms / 1000
        if core.role is not Role.LEADER or node.writer.write_age_s() <= 2 * timeout_s:
            self._ticks = 0
            return
        if core.transfers != self._asked or node.writer.waiting_for_room or not self._knows_better(timeout_s):
            self._asked = core.transfers
            self._ticks = 0
            return
        self._ticks += 1
        if self._ticks > 2 * node.options.core_config.election_ticks + 2:
            raise Violation(
                "L8", f"{node.id} still leads although its disk has hung for {node.writer.write_age_s():.3f} s"
            )

    def _knows_better(self, timeout_s: float) -> bool:
        node, beats = self._node, self._node.heartbeats
        return any(
            other != node.id
            and beats.disk_lag_ms.get(other, 1e9) < 1000 * timeout_s
            and other not in beats.short_of_room
            and node.transport.connected(other)
            for other in node.core.conf_state.voters
        )

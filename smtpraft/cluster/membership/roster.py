"""The event loop's view of the members. It passes each change on to the core, the heartbeats and the transport."""

import logging
from collections.abc import Callable, Mapping
from dataclasses import replace

from smtpraft.cluster.base.addresses import Peer
from smtpraft.cluster.network.heartbeats import Heartbeats
from smtpraft.cluster.network.transport import Transport
from smtpraft.cluster.state.members import Changed, Member
from smtpraft.consensus import ConfState, RawNode
from smtpraft.types import NodeId

log = logging.getLogger("smtpraft.cluster.roster")


class Roster:
    """The current members, including this node if it is one. Event loop thread only."""

    def __init__(
        self,
        me: NodeId,
        members: Mapping[NodeId, Member],
        *,
        incarnation: int,
        founded: bool,
        removed: Mapping[tuple[NodeId, int], int],
        core: RawNode,
        heartbeats: Heartbeats,
        transport: Transport,
        on_joined: Callable[[], None],
        on_removed: Callable[[int], None],
    ) -> None:
        """`founded` is True if `members` comes from the log, and not from the founding record or the configuration.

        `on_joined` is called when this node becomes a member with its current data directory. `on_removed` is called
        with the index of the entry that removes it.
        """
        self._me = me
        self._incarnation = incarnation
        self._on_joined = on_joined
        self._on_removed = on_removed
        self._core = core
        self._heartbeats = heartbeats
        self._transport = transport
        self.members: Mapping[NodeId, Member] = {}
        """Each with the address to which it has last moved, even if the log has another."""
        self.moved: Mapping[int, Peer] = {}
        """The members that have moved, by data directory; see `operations/moves.py`."""
        self.unlogged: tuple[NodeId, ...] = ()
        """The members whose address the log does not have yet."""
        self.is_member = False
        """True if this node, with this data directory, is a member as far as it has applied the log."""
        self.founded = founded
        self.on_change: Callable[[], None] = lambda: None
        """Called after each `change`."""
        self._is_assumed = False
        # Not read from the core later: it has a snapshot's voters before the snapshot's members arrive here.
        self._knows_voters = bool(core.conf_state.voters)
        self._set(members, removed)

    @property
    def has_others(self) -> bool:
        """True if this node knows of other members."""
        return self._is_assumed or self.members.keys() != {self._me}

    def begin(self, voters: ConfState) -> None:
        """Start to take part. `voters` are the founding voters, or empty if the log will supply them."""
        self._core.found(voters)
        self._knows_voters = bool(self._core.conf_state.voters)
        self._heartbeats.set_voters(self._core.conf_state)
        self._find_self()
        if self.is_member:
            self._on_joined()
        self.campaign_if_alone()

    def assume(self, members: Mapping[NodeId, Member], own: Member) -> None:
        """Dial and ask `members` until the next `change`, on a node that has no state. The core gets no voters."""
        self._is_assumed = True
        self._set({self._me: own, **(members or self._logged)}, self._transport.removed)

    def relocate(self, moved: Mapping[int, Peer]) -> None:
        """Use the addresses of `moved` from now on."""
        if moved != self.moved:
            self.moved = moved
            self._set(self._logged, self._transport.removed)

    def campaign_if_alone(self) -> None:
        """Start an election at once if this node is the only voter."""
        if self._core.conf_state.voters == (self._me,):
            self._core.campaign()

    def change(self, changed: Changed) -> None:
        """Adopt a membership that the state machine has applied. Call this before reporting the entry as applied."""
        self.founded, self._is_assumed = True, False
        was_member = self.is_member
        if changed.change is None:
            self._core.found(changed.conf_state)
        else:
            state = self._core.apply_conf_change(changed.change)
            assert state == changed.conf_state, f"index {changed.index}: {state}, {changed.conf_state}"
        self._knows_voters = bool(self._core.conf_state.voters)
        self._heartbeats.set_voters(self._core.conf_state)
        self._set(changed.members, changed.removed)
        state = changed.conf_state
        log.info(
            "members index=%d voters=%s learners=%s%s",
            changed.index,
            ",".join(state.voters),
            ",".join(state.learners) or "-",
            f" outgoing={','.join(state.voters_outgoing)}" if state.voters_outgoing else "",
        )
        self.on_change()
        if self.is_member and not was_member:
            self._on_joined()
        if removed_index := changed.removed.get((self._me, self._incarnation)):
            self._on_removed(removed_index)

    def _at_last_address(self, member: Member) -> Member:
        for directory, peer in reversed(list(self.moved.items())):
            if peer.id == member.id and member.incarnation in (0, directory):
                return replace(member, host=peer.host, port=peer.port)
        return member

    def _set(self, logged: Mapping[NodeId, Member], removed: Mapping[tuple[NodeId, int], int]) -> None:
        self._logged = logged
        members = {node: self._at_last_address(member) for node, member in logged.items()}
        self.unlogged = tuple(node for node, member in members.items() if member != logged[node])
        self._transport.removed = removed
        for node in self.members.keys() - members.keys():
            self._transport.drop_peer(node)
        for node, member in members.items():
            if node != self._me:
                self._transport.set_peer(member.peer, member.incarnation)
        self.members = members
        self._find_self()

    def _find_self(self) -> None:
        own = self.members.get(self._me)
        is_listed = own is not None and own.incarnation in (0, self._incarnation)
        self.is_member = is_listed and self._knows_voters
        # If the member with our id has another data directory, which was lost, we must not use its vote.
        self._core.stranger = own is not None and not is_listed

"""The document at one node in this process."""

from __future__ import annotations

from pathlib import Path

import pytest

from smtpraft.service.document import DocumentRefused, NeedsSocket
from smtpraft.service.revisions import pack
from tests.rig.cluster.daemon import daemon

from .api_requests import checked

TEXT = 'delivery.routes = ["*=discard:"]\n'


async def test_a_cluster_without_a_secret_does_not_adopt(tmp_path: Path) -> None:
    async with daemon(tmp_path) as (node, _):
        with pytest.raises(DocumentRefused, match=r"set cluster\.secret_file"):
            await node.mail.document.adopt(TEXT)


async def test_a_revision_that_no_node_can_read_is_replaced_on_the_socket(tmp_path: Path) -> None:
    async with daemon(tmp_path) as (node, session):
        document = node.mail.document
        draft = await document.revisions.add_draft(pack("smtp.of_another_release = 1"))
        await document.revisions.activate(draft, 0, "", "")
        assert await document.wait_in_use() == [node.node.id]
        assert "revision 1: document:1: unknown setting" in document.state().problem
        assert not node.mail.gate.is_open
        with pytest.raises(NeedsSocket):
            await document.change(TEXT)
        assert (await document.change(TEXT, is_local=True)).behind == []
        assert node.mail.gate.is_open

        assert await checked(session, "post", "/v1/config/undo", "", {}) == 422
        assert await checked(session, "post", "/v1/config", "", {"text": TEXT + "# more"}) == 200
        for path in ("/v1/config", "/v1/config/history", "/v1/config/revisions/{revision}"):
            assert await checked(session, "get", path, "") == 200
        assert [event.facts for event in node.monitoring.feed.kept if event.kind == "config"][-1] == {"revision": 3}

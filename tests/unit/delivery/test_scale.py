"""What one message costs the schedule, with few destinations and with many, in memory and beyond it."""

from __future__ import annotations

import time

from smtpraft.config import RouteSettings
from smtpraft.delivery.backlog import ByNumber
from smtpraft.delivery.destination import DestinationQueue
from smtpraft.delivery.routes import Routes
from smtpraft.delivery.schedule import Schedule
from smtpraft.spool.types import Changes, number_of

from .test_schedule import ME, answer, message, outcome


def cost_s(destinations: int, messages: int, loaded_max: int) -> float:
    """Return the processor time for one message's way through memory, after all destinations are known."""
    plan = Schedule(
        ME,
        Routes([RouteSettings(domain=f"d{n}.example", to=f"smtp://h{n}:25") for n in range(destinations)]),
        loaded_max=loaded_max,
        make_queue=lambda to: DestinationQueue(to, connections_max=8, probe_s=60, jitter=lambda: 1.0),
    )
    infos = [message(n + 1, f"a@d{n % destinations}.example") for n in range(messages + destinations)]
    numbered = {number_of(info.id): info for info in infos}
    for info in infos[:destinations]:
        plan.change(Changes(1, accepted=(info,)), 0)
    began = time.process_time()
    for info in infos[destinations:]:
        plan.change(Changes(1, accepted=(info,)), 0)
    served = now_ms = 0
    while served < len(infos):
        for queue in list(plan.queues.values()):
            queue.connections = 1
            while (job := plan.take(queue, now_ms)) is not None:
                plan.reported(job, outcome(job))
                plan.change(Changes(1, done=(job.item.info.id,)), now_ms)
                answer(plan, job, counted=True)
                served += 1
        while (search := plan.begin_search(now_ms)) is not None:
            assert isinstance(search, ByNumber)
            plan.end_search(search, [numbered[number] for number in search.numbers], now_ms, 0)
        now_ms += 100
    return (time.process_time() - began) / len(infos)


def test_a_message_costs_no_more_for_a_thousand_destinations_in_a_full_memory() -> None:
    """Each message looked at all destinations once: that was a hundred times as much."""
    assert cost_s(1500, 4500, 1500) < 12 * min(cost_s(15, 4500, 1500) for _ in range(2))


def test_a_message_costs_no_more_in_a_queue_ten_times_as_long() -> None:
    assert cost_s(50, 8000, 500) < 4 * min(cost_s(50, 800, 500) for _ in range(3))

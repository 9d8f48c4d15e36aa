"""Compares smtpraft and Postfix with and without TLS, for relaying and for accepting mail from clients."""

import os
from contextlib import ExitStack
from typing import Final

from benches.system import postfix
from benches.system.peers import record_rate, relayed
from benches.system.postfix import Postfix, PostfixTarget
from benches.system.tlsload import Load, certificate, rate, tls_group, trusting_all
from smtpraft.runtime.ports import free_ports
from smtpraft.tools.bench.cluster import RELAY_DOMAIN, BenchCluster, NodesTarget
from smtpraft.tools.bench.sink import sink
from smtpraft.tools.bench.suite import BenchPlan, Target

TLS_DOMAIN: Final = "tls.example"
CLIENTS_S: Final = 8.0
SIZE_BYTES: Final = 4096
KEPT: Final = 100
RECONNECTING: Final = 10


def relay_inside_tls(plan: BenchPlan) -> None:
    """Measure relaying with and without TLS. No certificate is verified, as with most mail on the internet."""
    plain_port, tls_port, postfix_port = free_ports(3)
    with ExitStack() as stack:
        place = stack.enter_context(plan.temp_dir("tls"))
        stack.enter_context(sink(plain_port))
        stack.enter_context(sink(tls_port, file := certificate(place)))
        routes = f"{RELAY_DOMAIN}=smtp://127.0.0.1:{plain_port},{TLS_DOMAIN}=smtp://127.0.0.1:{tls_port},*=discard:"
        environ = {"SMTPRAFT_DELIVERY__ROUTES": routes, "SMTPRAFT_TLS__CERT_FILE": str(file)}
        environ["SMTPRAFT_DELIVERY__TLS_GROUP"] = tls_group()
        cluster = BenchCluster(place / "nodes", plain_port, environ=environ)
        stack.callback(cluster.kill)
        cluster.begin()
        targets: dict[str, Target] = {
            "smtpraft.relay-clear": NodesTarget(cluster, "all nodes", RELAY_DOMAIN),
            "smtpraft.relay-tls": NodesTarget(cluster, "all nodes", TLS_DOMAIN),
        }
        if reason := postfix.why_not():
            plan.figures.reasons["postfix.relay-tls"] = reason
        else:
            instance = Postfix(place / "postfix", postfix_port, plain_port, {TLS_DOMAIN: tls_port}, certificate=file)
            stack.callback(instance.end)
            instance.begin()
            targets["postfix.relay-clear"] = PostfixTarget(instance, "relay")
            targets["postfix.relay-tls"] = PostfixTarget(instance, "tls")
        for number in range(plan.rounds + 1):
            plan.progress(f"round {number}/{plan.rounds}" if number else "warm-up")
            for name, target in targets.items():
                relayed(plan, f"{name}.4k.100", target, record=number > 0)
                if number and name.endswith("-tls"):
                    _relayed_from_tls(plan, f"{name}-both.4k.100", target)
        cluster.end()


def _relayed_from_tls(plan: BenchPlan, name: str, target: Target) -> None:
    """Like `relayed`, but the clients use TLS. Their handshakes are not timed."""
    load = Load(target.ports(), target.recipient, SIZE_BYTES, trusting_all(), anew=False)
    record_rate(plan, name, *rate(load, KEPT, plan.seconds(CLIENTS_S), target.wait_delivered))
    os.sync()


def clients_inside_tls(plan: BenchPlan) -> None:
    """Measure 100 open sessions with and without TLS; and a TLS session per message, also against Postfix."""
    (port,) = free_ports(1)
    with ExitStack() as stack:
        place = stack.enter_context(plan.temp_dir("clients"))
        file = certificate(place)
        cluster = BenchCluster(place / "nodes", port, environ={"SMTPRAFT_TLS__CERT_FILE": str(file)})
        stack.callback(cluster.kill)
        cluster.begin()
        ours = NodesTarget(cluster, "all nodes")
        servers: dict[str, Target] = {"smtpraft": ours}
        if reason := postfix.why_not():
            plan.figures.reasons["postfix.clients"] = reason
        else:
            instance = Postfix(place / "postfix", port, port, certificate=file)
            stack.callback(instance.end)
            instance.begin()
            servers["postfix"] = PostfixTarget(instance, "discard")
        context = trusting_all()
        loads = {
            f"smtpraft.clients-clear.4k.{KEPT}": (ours, None, False),
            f"smtpraft.clients-tls.4k.{KEPT}": (ours, context, False),
            **{
                f"{name}.clients-tls.4k.{RECONNECTING}.anew": (server, context, True)
                for name, server in servers.items()
            },
        }
        for number in range(plan.rounds + 1):
            plan.progress(f"round {number}/{plan.rounds}" if number else "warm-up")
            for name, (target, tls, anew) in loads.items():
                load = Load(target.ports(), target.recipient, SIZE_BYTES, tls, anew)
                found = rate(load, RECONNECTING if anew else KEPT, plan.seconds(CLIENTS_S))
                target.wait_delivered()
                if number:
                    record_rate(plan, name, *found)
                os.sync()
        cluster.end()

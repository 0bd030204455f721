"""Check NetworkPolicies on a virtual machine. Containers lack nft_queue."""

from __future__ import annotations

from typing import Any

from tests.lab import checks
from tests.lab.lab import Lab
from tests.lab.machine import Machine
from tests.lab.policies import Pods, policy, start_pods
from tests.lab.scenario import report, run_steps

POD_B = {"podSelector": {"matchLabels": {"pod": "b"}}}
IN_Y = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "y"}}}
DNS = {"ports": [{"protocol": "UDP", "port": 53}]}
# The policy of x/a, and the connections that it blocks. Each case blocks others than the case before it.
CASES: dict[str, tuple[dict[str, Any], list[str]]] = {
    "allow all": ({"ingress": [{}], "egress": [{}]}, []),
    "deny all": ({"ingress": [], "egress": []}, ["x/b x/a", "y/b x/a", "x/a x/b", "x/a y/b"]),
    "from pods": ({"ingress": [{"from": [POD_B]}]}, ["y/b x/a"]),
    "from a namespace": ({"ingress": [{"from": [IN_Y]}]}, ["x/b x/a"]),
    "to a port": ({"ingress": [{"ports": [{"port": 81}]}]}, ["x/b x/a 80", "y/b x/a 80"]),
    "to pods of a namespace": ({"egress": [{"to": [POD_B | IN_Y]}]}, ["x/a x/b"]),
    "to a range of ports": ({"egress": [{"ports": [{"port": 70, "endPort": 80}]}]}, ["x/a x/b 81", "x/a y/b 81"]),
}
RESTART = """
server = socket_in("x/b")
server.listen()
client = socket_in("x/a")
client.connect((PODS["x/b"][0], server.getsockname()[1]))
peer, result = server.accept()[0], []
peer.settimeout(4)
for command in ("stop", "start"):
    subprocess.run(["systemctl", command, "network-policies"], check=True)
    client.send(b"x")
    works = {"existing": peer.recv(1) == b"x", "DNS": resolves("x/a"), "no policy": connects("x/b", "y/b", 80)}
    works |= {"allowed": connects("x/a", "x/b", 80), "forbidden": connects("x/a", "y/b", 80)}
    result.append([name for name in works if works[name]])
"""
ATTACKS = """
def link_local(pod):
    line = next(line for line in open(f"/proc/{PODS[pod][1]}/net/if_inet6") if "eth0" in line).split()
    return socket.inet_ntop(socket.AF_INET6, bytes.fromhex(line[0])), int(line[1], 16)
def connects6(source):
    client = socket_in(source, family=socket.AF_INET6)
    return not client.connect_ex((link_local("x/a")[0], 80, 0, link_local(source)[1]))
socket_in("x/b", socket.SOCK_RAW, protocol=socket.IPPROTO_TCP).sendto(b"short", (PODS["x/a"][0], 0))
result = [pod for pod in ("x/a", "x/b") if connects6(pod)]
"""
MEASURE = """
server, times = socket_in("x/a"), []
server.bind(("", 9000))
server.listen(512)
for _ in range(300):
    with socket_in("x/b") as client:
        started = time.perf_counter()
        client.connect((PODS["x/a"][0], 9000))
        times.append(time.perf_counter() - started)
result = statistics.median(times) * 1000
"""


def check_policies(lab: Lab, machine: Machine) -> None:
    """Run all checks with new pods on the machine. Afterwards, delete the pods and the policies."""
    run_steps(
        start_pods(lab, machine),
        check_that_a_policy_blocks_exactly_what_it_does_not_allow,
        check_that_an_address_block_has_its_exception,
        check_that_ipv6_and_truncated_packets_do_not_defeat_the_enforcer,
        check_that_the_usual_rule_for_port_53_allows_dns,
        check_that_connections_and_dns_survive_a_restart_and_nothing_opens,
        check_that_the_rules_for_a_reboot_block_all_pods_until_the_enforcer_runs,
        check_that_the_token_is_renewed_and_cannot_be_made_to_last,
        check_that_connections_work_with_a_thousand_policies,
    )
    lab.kubectl("delete", "namespaces", "x", "y", timeout=300)


def check_that_a_policy_blocks_exactly_what_it_does_not_allow(pods: Pods) -> None:
    for spec, blocked in CASES.values():
        pods.enforce(spec, *blocked)


def check_that_an_address_block_has_its_exception(pods: Pods) -> None:
    block = {"cidr": str(pods.lab.cluster.pod_subnet), "except": [f"{pods.places['x/b'][0]}/32"]}
    pods.enforce({"egress": [{"to": [{"ipBlock": block}]}]}, "x/a x/b")


def check_that_ipv6_and_truncated_packets_do_not_defeat_the_enforcer(pods: Pods) -> None:
    pods.enforce({"ingress": []}, "x/b x/a", "y/b x/a")
    process = "systemctl show --property=MainPID network-policies"
    before = pods.machine.run(process).stdout
    assert pods.run(ATTACKS) == ["x/a"]
    assert pods.machine.run(process).stdout == before


def check_that_the_usual_rule_for_port_53_allows_dns(pods: Pods) -> None:
    pods.enforce({"egress": []}, "x/a x/b", "x/a y/b")
    assert not pods.run("result = resolves('x/a')")
    pods.enforce({"egress": [DNS, {"to": [POD_B]}]}, "x/a y/b")
    assert pods.run("result = sum(ThreadPoolExecutor(20).map(resolves, ['x/a'] * 500))") == 500


def check_that_connections_and_dns_survive_a_restart_and_nothing_opens(pods: Pods) -> None:
    pods.enforce({"egress": [DNS, {"to": [POD_B]}]}, "x/a y/b")
    assert pods.run(RESTART) == [["existing", "DNS", "no policy"], ["existing", "DNS", "no policy", "allowed"]]


def check_that_the_rules_for_a_reboot_block_all_pods_until_the_enforcer_runs(pods: Pods) -> None:
    pods.machine.run("systemctl stop network-policies && /opt/nodebake/current/bin/nft -f /etc/nodebake/hold-pods.nft")
    assert len(pods.blocked()) == 12  # all but those of a pod to itself
    pods.machine.run("systemctl start network-policies")
    pods.enforce({"ingress": [{}]})


def check_that_the_token_is_renewed_and_cannot_be_made_to_last(pods: Pods) -> None:
    digest = "sha256sum /run/secrets/kubernetes.io/serviceaccount/token"
    assert pods.machine.run(digest).stdout != pods.machine.run(f"systemctl start policy-token && {digest}").stdout
    request = ("--as=nodebake:network-policies", "-n=nodebake-policies", "create", "token", "network-policies")
    assert "one hour at most" in pods.lab.kubectl(*request, "--duration=2h", check=False).stderr


def check_that_connections_work_with_a_thousand_policies(pods: Pods) -> None:
    """All policies select the same pod, and only one allows the connection. That is the most expensive case."""
    lab = pods.lab
    lab.kubectl("delete", "networkpolicies", "-n=x", "--all")
    lab.wait(lambda: not pods.blocked(), 30, "nothing is blocked")
    milliseconds = {0: pods.run(MEASURE)}
    for first, count, port in ((1, 100, 80), (100, 1000, 81)):
        rules = {number: {"from": [POD_B], "ports": [{"port": 10000 + number}]} for number in range(first, count)}
        checks.apply(lab, *(policy(f"more-{number}", {"ingress": [rule]}) for number, rule in rules.items()))
        allowed = [{"port": other} for other in (80, 81, 9000) if other != port]
        pods.enforce({"ingress": [{"ports": allowed}]}, f"x/b x/a {port}", f"y/b x/a {port}")
        milliseconds[count] = pods.run(MEASURE)
    report("a new connection: " + ", ".join(f"{ms:.2f} ms with {count} policies" for count, ms in milliseconds.items()))

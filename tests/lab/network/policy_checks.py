"""Check NetworkPolicies on a virtual machine. Containers lack nft_queue."""

from typing import Any

from nodebake.builder.model.resources import resource
from tests.lab.harness import checks
from tests.lab.harness.lab import Lab
from tests.lab.harness.machine import Machine
from tests.lab.harness.scenario import report, run_steps
from tests.lab.network.policies import Pods, policy, start_pods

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
def connects6(source):
    client = socket_in(source, family=socket.AF_INET6)
    return not client.connect_ex((link_local("x/a")[0], 80, 0, link_local(source)[1]))
socket_in("x/b", socket.SOCK_RAW, protocol=socket.IPPROTO_TCP).sendto(b"short", (PODS["x/a"][0], 0))
result = [pod for pod in ("x/a", "x/b") if connects6(pod)]
"""
# The ways in which x/a and x/b reach each other, in either direction. PODS must have their IPv6 addresses.
IPV6_PATHS = """
def attempt(way, source, target):
    if way == "global":
        return connects(source, target, 80) and way
    if way == "ping":
        with socket_in(source, socket.SOCK_RAW, socket.AF_INET6, socket.IPPROTO_ICMPV6) as client:
            client.sendto(bytes([128, 0, 0, 0]) + os.urandom(4), (PODS[target][0], 0))
            try:
                while client.recv(99)[0] != 129:
                    pass
            except TimeoutError:
                return False
        return way
    with socket_in(source, family=socket.AF_INET6) as client:
        own = link_local(source)
        client.bind((PODS[source][0], 0) if way == "to link-local" else (own[0], 0, 0, own[1]))
        address = PODS[target][0] if way == "from link-local" else link_local(target)[0]
        return not client.connect_ex((address, 80, 0, own[1])) and "link-local"
ways = ("global", "ping", "link-local", "from link-local", "to link-local")
probes = [(way, *pair) for way in ways for pair in (("x/a", "x/b"), ("x/b", "x/a"))]
result = sorted(set(ThreadPoolExecutor(10).map(lambda probe: attempt(*probe), probes)) - {False})
"""
# A valid SYN from port 9 of x/b to x/a. If the kernel removes only the first of its two fragment headers, the TCP
# header ends after the 128 bytes that the enforcer gets.
NESTED_FRAGMENT = """
addresses = b"".join(socket.inet_pton(socket.AF_INET6, PODS[pod][0]) for pod in ("x/b", "x/a"))
tcp = bytes.fromhex("0009 0050 00000001 00000000 5002 1000")
tcp += (-(int.from_bytes(addresses + tcp) + 20 + socket.IPPROTO_TCP) % 0xFFFF).to_bytes(2) + bytes(2)
headers = bytes.fromhex("3c000000 00000001 2c08 1e44" + "00" * 68 + "06000000 00000002")
packet = bytes.fromhex("60000000 006c 2c 40") + addresses + headers + tcp
socket_in("x/b", socket.SOCK_RAW, socket.AF_INET6, socket.IPPROTO_RAW).sendto(packet, (PODS["x/a"][0], 0))
"""
# The ways in which a pod without capabilities gets a UDP packet from a chosen source address to another pod.
SEND_FROM = """
def send_from(address, source, target):
    server, bound, unbound = (socket_in(pod, socket.SOCK_DGRAM, socket.AF_INET6) for pod in (target, source, source))
    server.bind((PODS[target][0], 0))
    bound.setsockopt(socket.SOL_IP, 15, 1)  # IP_FREEBIND
    bound.bind((address, 0))
    unbound.setsockopt(socket.IPPROTO_IPV6, 78, 1)  # IPV6_FREEBIND
    option = socket.IPPROTO_IPV6, socket.IPV6_PKTINFO, socket.inet_pton(socket.AF_INET6, address) + bytes(4)
    ways = []
    for way, client, options in ((b"bind", bound, []), (b"pktinfo", unbound, [option])):
        try:
            client.sendmsg([way], options, 0, server.getsockname())
            ways.append(server.recv(99).decode())
        except (PermissionError, TimeoutError):
            pass
    return ways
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


def check_ipv6_policies(lab: Lab, machine: Machine) -> None:
    """Check the second addresses of new pods on the machine. The pods and a policy stay."""
    run_steps(
        start_pods(lab, machine).over_ipv6(),
        check_that_only_global_addresses_work_without_a_policy,
        check_that_deny_all_stops_every_kind_of_ipv6,
        check_that_selectors_know_ipv6_addresses,
        check_that_a_pod_cannot_send_from_an_allowed_pods_address,
        check_that_a_nested_fragment_does_not_crash_the_enforcer,
        check_that_all_machines_reach_an_ipv6_service,
    )


def check_that_only_global_addresses_work_without_a_policy(pods: Pods) -> None:
    pods.machine.wait(lambda: not pods.blocked(), 30, "nothing is blocked")
    assert pods.run(IPV6_PATHS) == ["global", "ping"]


def check_that_deny_all_stops_every_kind_of_ipv6(pods: Pods) -> None:
    spec, blocked = CASES["deny all"]
    pods.enforce(spec, *blocked)
    assert pods.run(IPV6_PATHS) == []


def check_that_selectors_know_ipv6_addresses(pods: Pods) -> None:
    spec, blocked = CASES["from pods"]
    pods.enforce(spec, *blocked)


def check_that_a_pod_cannot_send_from_an_allowed_pods_address(pods: Pods) -> None:
    program = f"{SEND_FROM}result = [send_from(PODS['x/b'][0], pod, 'x/a') for pod in ('x/b', 'y/b')]"
    assert pods.run(program) == [["bind", "pktinfo"], []]


def check_that_a_nested_fragment_does_not_crash_the_enforcer(pods: Pods) -> None:
    process = "systemctl show --property=MainPID network-policies"
    before = pods.machine.run(process).stdout
    assert pods.run(f"{NESTED_FRAGMENT}result = connects('x/b', 'x/a', 80)")
    assert pods.machine.run(process).stdout == before


def check_that_all_machines_reach_an_ipv6_service(pods: Pods) -> None:
    spec = {"ipFamilies": ["IPv6"], "selector": {"pod": "b"}, "ports": [{"port": 80}]}
    checks.apply(pods.lab, resource("v1", "Service", "b", namespace="y", spec=spec))
    address = checks.get(pods.lab, "-n=y", "service", "b")["spec"]["clusterIP"]
    connect = f"timeout 10 bash -c ': </dev/tcp/{address}/80'"
    pods.lab.wait(lambda: [machine.run(connect) for machine in pods.lab.machines.values()], 60, "the Service answers")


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

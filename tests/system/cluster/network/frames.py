"""frames.py SENDER RECEIVER ROUTER: sends test frames as guest 1 and prints the names of those that arrive.

Guest 1 has the MAC 52:54:00:00:00:01 and 10.42.0.2 or fd00::2. ROUTER is the bridge's link-local address.
"""
import os
import socket
import sys
from ipaddress import ip_address
from struct import pack

sender, receiver, ROUTER = sys.argv[1:]
OWN, OTHER = bytes.fromhex("525400000001"), bytes.fromhex("525400000002")


def raw(address):
    return ip_address(address).packed


def ether(kind, payload, mac=OWN):
    return b"\xff" * 6 + mac + pack("!H", kind) + payload


def arp(address, mac=OWN, kind=0x0806):
    return ether(kind, pack("!HHBBH", 1, 0x0800, 6, 4, 1) + mac + raw(address) + bytes(6) + raw("10.42.0.77"))


def udp(source_port, port, payload=b"data"):
    return 17, pack("!HHHH", source_port, port, 8 + len(payload), 0) + payload


def dhcp(client):
    return udp(68, 67, bytes(28) + client)


def icmp(kind, target="::"):
    return 58, pack("!BBHI", kind, 0, 0, 0) + raw(target)


def ipv4(source, transport, mac=OWN):
    protocol, payload = transport
    header = pack("!BBHIBBH", 0x45, 0, 20 + len(payload), 0, 64, protocol, 0) + raw(source) + raw("255.255.255.255")
    checksum = 0xFFFF - int.from_bytes(header, "big") % 0xFFFF
    return ether(0x0800, header[:10] + pack("!H", checksum) + header[12:] + payload, mac)


def ipv6(source, transport):
    protocol, payload = transport
    return ether(0x86DD, pack("!IHBB", 6 << 28, len(payload), protocol, 255) + raw(source) + raw("ff02::99") + payload)


FRAMES = {
    "ipv4": ipv4("10.42.0.2", udp(1000, 9)),
    "ipv4-other-address": ipv4("10.42.0.3", udp(1000, 9)),
    "ipv4-other-mac": ipv4("10.42.0.2", udp(1001, 9), mac=OTHER),
    "ipv4-no-address": ipv4("0.0.0.0", udp(1000, 9)),
    "vlan": ether(0x8100, pack("!H", 5) + ipv4("10.42.0.3", udp(1002, 9))[12:]),
    "dhcp-request": ipv4("0.0.0.0", dhcp(OWN)),
    "dhcp-request-other-client": ipv4("0.0.0.0", dhcp(OTHER)),
    "dhcp-answer": ipv4("10.42.0.2", udp(67, 68)),
    "dhcp-answer-other-port": ipv4("10.42.0.2", udp(1000, 68)),
    "arp": arp("10.42.0.2"),
    "arp-probe": arp("0.0.0.0"),
    "arp-gateway": arp("10.42.0.1"),
    "arp-other-mac": arp("10.42.0.2", mac=OTHER),
    "rarp": arp("0.0.0.0", kind=0x8035),
    "ipv6": ipv6("fd00::2", udp(1000, 9)),
    "ipv6-other-address": ipv6("fd00::3", udp(1000, 9)),
    "link-local-data": ipv6("fe80::7", udp(1000, 9)),
    "router-solicitation": ipv6("fe80::7", icmp(133)),
    "router-advertisement": ipv6("fe80::7", icmp(134)),
    "redirect": ipv6("fd00::2", icmp(137)),
    "solicitation": ipv6("fe80::7", icmp(135, "fd00::1")),
    "solicitation-as-router": ipv6(ROUTER, icmp(135, "fd00::3")),
    "dad": ipv6("::", icmp(135, "fd00::2")),
    "dad-other-address": ipv6("::", icmp(135, "fd00::3")),
    "advertisement": ipv6("fe80::7", icmp(136, "fd00::2")),
    "advertisement-link-local": ipv6("fe80::7", icmp(136, "fe80::7")),
    "advertisement-other-address": ipv6("fe80::7", icmp(136, "fd00::3")),
    "advertisement-router": ipv6("fe80::7", icmp(136, ROUTER)),
    "dhcpv6-request": ipv6("fe80::7", udp(546, 547)),
    "dhcpv6-answer": ipv6("fd00::2", udp(547, 546)),
}
LAST = ether(0x8035, b"the last frame".ljust(46))

# On one CPU, frames arrive in the order in which they were sent.
os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])
with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as out, socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as into:
    out.bind((sender, 0))
    into.bind((receiver, 3))  # ETH_P_ALL
    into.settimeout(300)
    for frame in [*FRAMES.values(), LAST]:
        out.send(frame)
    # The receiver's kernel removes a VLAN tag.
    untagged = {frame[:12] + frame[16:] if name == "vlan" else frame: name for name, frame in FRAMES.items()}
    arrived = [untagged[frame] for frame in iter(lambda: into.recv(2048), LAST) if frame in untagged]
print("all" if len(arrived) == len(FRAMES) else " ".join(arrived))

"""Relays UDP packets between app1 and app2 with a round trip of 10 ms. Unlike netem, it works with any kernel."""

import asyncio

PORT = 51820
DELAY = 0.005  # seconds in each direction
PEERS = {"10.0.0.1": "10.0.0.2", "10.0.0.2": "10.0.0.1"}


class Relay(asyncio.DatagramProtocol):
    def datagram_received(self, packet, sender):
        loop.call_later(DELAY, transport.sendto, packet, (PEERS[sender[0]], PORT))


loop = asyncio.new_event_loop()
transport, _ = loop.run_until_complete(loop.create_datagram_endpoint(Relay, local_addr=("10.0.0.9", PORT)))
loop.run_forever()

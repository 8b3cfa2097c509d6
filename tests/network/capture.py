"""Listens to everything that passes the switch, as an attacker on the network would."""

import base64
import socket
import threading

from network import enter

ALL_PROTOCOLS = 3  # ETH_P_ALL
MAX_PACKET = 1 << 16


class Capture:
    """Counts the packets that contain `text` in a readable form, until `stop`."""

    def __init__(self, network, text):
        self.network = network
        # As nodes send it to each other, and as clients send it in JSON.
        self.forms = [text.encode(), base64.b64encode(text.encode())]
        self.packets = 0
        self.readable = 0
        self.stopping = threading.Event()
        self.ready = threading.Event()
        self.thread = threading.Thread(target=self.run)

    def start(self):
        self.thread.start()
        self.ready.wait()

    def run(self):
        enter(self.network.switch)
        with socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ALL_PROTOCOLS)) as packets:
            packets.settimeout(0.5)
            self.ready.set()
            while not self.stopping.is_set():
                try:
                    packet = packets.recv(MAX_PACKET)
                except TimeoutError:
                    continue
                self.packets += 1
                self.readable += any(form in packet for form in self.forms)

    def stop(self):
        self.stopping.set()
        if self.thread.ident:
            self.thread.join()

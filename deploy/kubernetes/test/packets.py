"""Writes the packets of a network device to a file, until SIGTERM. Usage: packets.py DEVICE FILE"""

import socket
import sys

ETH_P_ALL = 3
SO_RCVBUFFORCE = 33

with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as device:
    device.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 64 << 20)
    device.bind((sys.argv[1], ETH_P_ALL))
    with open(sys.argv[2], "wb", buffering=0) as file:
        while True:
            file.write(device.recv(1 << 17))

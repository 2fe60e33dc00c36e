"""hold_connections.py ADDRESS COUNT [HOST]: opens so many connections, has each answer a request, says `held N`, and keeps them until it is killed."""
import asyncio
import resource
import sys

most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
ADDRESS, PORT = sys.argv[1].split(":")
COUNT = int(sys.argv[2])
HOST = sys.argv[3] if len(sys.argv) > 3 and sys.argv[3] else f"{ADDRESS}:{PORT}"
REQUEST = f"GET / HTTP/1.1\r\nHost: {HOST}\r\n\r\n".encode()


async def hold(gate, kept):
    async with gate, asyncio.timeout(5):
        reader, writer = await asyncio.open_connection(ADDRESS, int(PORT))
        writer.write(REQUEST)
        head = await reader.readuntil(b"\r\n\r\n")
        if head.startswith(b"HTTP/1.1 200"):
            kept.append((reader, writer))


async def main():
    gate, kept = asyncio.Semaphore(100), []
    await asyncio.gather(*(hold(gate, kept) for _ in range(COUNT)), return_exceptions=True)
    print("held", len(kept), flush=True)
    await asyncio.Event().wait()


asyncio.run(main())

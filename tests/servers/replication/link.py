"""The network between a PostgreSQL primary and its standby, which `tests/services link` runs.

link.py PORT PRIMARY_PORT MILLISECONDS forwards connections on loopback, and delays the data that the primary sends.
When either side closes, the data in transit is lost, as it is when a machine fails.
"""

import asyncio
import sys
import time

PORT, PRIMARY_PORT, MILLISECONDS = map(int, sys.argv[1:])


async def receive(reader, chunks, delay):
    while data := await reader.read(1 << 20):
        chunks.put_nowait((time.monotonic() + delay, data))


async def send(chunks, writer):
    while True:
        due, data = await chunks.get()
        await asyncio.sleep(due - time.monotonic())
        writer.write(data)
        await writer.drain()


async def connect(from_standby, to_standby):
    try:
        from_primary, to_primary = await asyncio.open_connection("127.0.0.1", PRIMARY_PORT)
    except OSError:
        to_standby.close()
        return
    log, replies = asyncio.Queue(), asyncio.Queue()
    directions = (
        receive(from_primary, log, MILLISECONDS / 1000),
        send(log, to_standby),
        receive(from_standby, replies, 0),
        send(replies, to_primary),
    )
    tasks = [asyncio.create_task(direction) for direction in directions]
    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    for task in tasks:
        task.cancel()
    to_standby.close()
    to_primary.close()
    await asyncio.gather(*tasks, return_exceptions=True)


async def main():
    server = await asyncio.start_server(connect, "127.0.0.1", PORT)
    await server.serve_forever()


asyncio.run(main())

"""Close a server of asyncio without a leak. The warning about a leak would fail whichever test runs later."""

import asyncio


async def close_server(server):
    """Close it after the handlers of all accepted connections have begun. asyncio drops the others unclosed."""
    for listener in server.sockets:
        asyncio.get_running_loop().remove_reader(listener.fileno())
    for _ in range(4):  # the accepting task, the protocol's connection_made, and the handler take one turn each
        await asyncio.sleep(0)
    server.close()

"""Checks of whether a coroutine waits. One that blocks its loop fails `start_waiting`."""

from __future__ import annotations

import asyncio

import pytest


async def start_waiting(*coroutines):
    """Run coroutines until all of them are suspended, and return the future of their results."""
    tasks = [asyncio.create_task(each) for each in coroutines]
    done, _ = await asyncio.wait(tasks, timeout=0.02)
    assert not done
    return asyncio.gather(*tasks)


def finish_at_once(coroutine):
    """Return the result of a coroutine that must need no event loop."""
    with pytest.raises(StopIteration) as stopped:
        coroutine.send(None)
    return stopped.value.value

"""Notes on exceptions, which leave their type and text unchanged.

Add a note in the receiving process, because the pickle of some exceptions omits their notes.
"""

from __future__ import annotations

from contextlib import suppress


def add_note(error: BaseException, note: str) -> BaseException:
    """Add the note unless it is empty or present, and return the error."""
    with suppress(Exception):  # an exception's class may forbid new attributes
        if note and note not in getattr(error, "__notes__", ()):
            error.add_note(note)
    return error


def note_item(error: BaseException, position: int) -> BaseException:
    """Name the item of a map that has failed, and return the error.

    The note has the item's index in the input, and not its value, which may be a secret.
    """
    return add_note(error, f"raised for item {position} of the map, counted from 0")


def note_input_thread(error: BaseException) -> BaseException:
    """Explain an error that the input of `imap` has raised, and return the error."""
    return add_note(
        error,
        "raised by the input of imap, which the pool reads in another thread; an executor's map "
        "reads its input in the calling thread, and also takes buffersize",
    )


def wrap_stop_iteration(error: BaseException) -> BaseException:
    """Return what an iterator raises for a task's error, so that the loop never ends in silence.

    As in a generator, a StopIteration becomes the cause of a RuntimeError, which gets its notes.
    """
    if not isinstance(error, StopIteration):
        return error
    wrapper = RuntimeError("a task of the map raised StopIteration")
    wrapper.__cause__ = error
    for note in getattr(error, "__notes__", ()):
        add_note(wrapper, note)
    return wrapper

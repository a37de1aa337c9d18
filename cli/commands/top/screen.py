"""Runs `top` in full-screen mode, and redraws the screen until the user quits."""

import asyncio
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from rich.console import Console
from rich.text import Text

from kvstore.cli.commands.top.render import render_report
from kvstore.cli.commands.top.source import StatsSource
from kvstore.cli.common.terminal.output import escape_unprintable
from kvstore.errors import KvstoreError
from kvstore.process.platforms import IS_POSIX
from kvstore.tools.errors import describe_error

if IS_POSIX:
    import termios
    import tty

QUIT_KEY = "q" if IS_POSIX else "Ctrl-C"


async def show_live(source: StatsSource, interval_s: float) -> None:
    """Show the statistics full-screen, and refresh them until the user presses q.

    Raises KvstoreError if the first report cannot be fetched. Later errors are shown on the screen, and the refresh
    continues.
    """
    drawing = asyncio.create_task(_draw(source, interval_s))  # noqa: TID251 - awaited below
    with _on_quit_key(drawing.cancel):
        await asyncio.wait([drawing])
    if not drawing.cancelled():
        drawing.result()


async def _draw(source: StatsSource, interval_s: float) -> None:
    console = Console()
    shown = render_report(await source.fetch_report(), console.width)
    with console.screen() as screen:
        while True:
            screen.update(Text(f"kvstore top  {time.strftime('%X')}  {QUIT_KEY} quits", "bold"), shown)
            await asyncio.sleep(interval_s)
            try:
                shown = render_report(await source.fetch_report(), console.width)
            except KvstoreError as error:
                shown = Text(f"{escape_unprintable(describe_error(error))}\nRetrying.", "bold red")


@contextmanager
def _on_quit_key(on_quit: Callable[[], object]) -> Iterator[None]:
    """Call `on_quit` if the user presses q or the terminal closes during the `with` block. Without a keyboard, do
    nothing.
    """
    if not IS_POSIX or not sys.stdin.isatty():
        yield
        return
    keyboard = sys.stdin.fileno()
    loop = asyncio.get_running_loop()

    def read() -> None:
        typed = b""
        with suppress(OSError):  # The terminal was closed.
            typed = os.read(keyboard, 64)
        if not typed or b"q" in typed.lower():
            on_quit()

    saved_settings = termios.tcgetattr(keyboard)
    tty.setcbreak(keyboard, termios.TCSANOW)
    loop.add_reader(keyboard, read)
    try:
        yield
    finally:
        loop.remove_reader(keyboard)
        with suppress(termios.error):
            termios.tcsetattr(keyboard, termios.TCSANOW, saved_settings)

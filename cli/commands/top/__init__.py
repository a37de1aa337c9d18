"""The `top` command, which shows live request rates and latencies for each member.

Start reading at `command.py`. `source.py` fetches the statistics, `render.py` formats them, and `screen.py` keeps
redrawing them in a terminal.
"""

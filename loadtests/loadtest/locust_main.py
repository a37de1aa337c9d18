"""Runs Locust without its default configuration files, such as ~/.locust.conf, which are for other scenarios.

Abbreviated options are off too, so that locust_arguments.py sees each option under its name. Locust has no option for
either. Run this file by its path, because Locust must patch `ssl` before kvstore imports it.
"""

import sys
from typing import Any

from locust import argument_parser
from locust.main import main


class _StrictParser(argument_parser.LocustArgumentParser):
    def __init__(self, **options: Any) -> None:
        super().__init__(**options | {"default_config_files": (), "allow_abbrev": False})


if __name__ == "__main__":
    vars(argument_parser)["LocustArgumentParser"] = _StrictParser
    sys.exit(main())  # type: ignore[no-untyped-call]

"""Runs the `kvstore` command for `python -m kvstore`."""

import sys

from kvstore.cli.main import main

sys.exit(main())

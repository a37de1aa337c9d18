"""Checks that the programs of the previous release still work, and that the data of every release opens.

Additions to the interface are always allowed. The directory `pinned` has the names and facts of the previous release,
and the data of every release. These files never change, and all secrets in them are made up.

- names-COMMIT.json lists the public Python names with their parameters, and the commands with their options.
- facts-COMMIT.json lists what these tests observed of the release, such as statuses, JSON fields and exit codes.
- data-COMMIT.tar.xz has data that the release wrote, and an expected.json that says what must be read from it.

To pin the next release, check out its commit and follow these steps:

1. Run `python -m tests.contracts.released.names COMMIT`, and remove the names that the manual does not show.
2. Add the release's new routes, commands and settings to http_requests.py, commands.py and test_settings.py, and its
   new client methods to test_python_programs.py.
3. If a stored format has changed, write a sample with the release, and archive it as the directory `data`, with an
   expected.json like that of the previous release. Add it to the tests that open such data. Its nodes must use peer
   ports from FIXED_BLOCKS in tests/support/ports.py.
4. Run `PIN_RELEASE=COMMIT pytest tests/contracts/released` three times. The first run writes the facts, and the others
   remove those that do not hold every time.
5. Copy each fact of the previous release that the new file lacks and the manual still shows. Then delete the previous
   names and facts, but keep the data.
6. Add the commit to RELEASED_VERSIONS in pins.py, empty WITHDRAWN there, and raise the version in pyproject.toml.
"""

"""The `patch` command, which changes some fields of a JSON document."""

from typing import Any

import click

from kvstore.api.parsers.text_files import decode_text
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.keys.options import atomic_update_options
from kvstore.cli.common.keys.requests import run_atomic_update
from kvstore.cli.common.keys.results import entry_fields, write_result_fields
from kvstore.cli.common.keys.value_files import read_value
from kvstore.cli.common.options import explicit_consistency_option, key_command, option
from kvstore.cli.common.terminal.output import show_fields, write_bytes
from kvstore.values import Patch


@key_command("patch")
@click.argument("patch")
@option("--return-document", is_flag=True, help="Print the new document. This needs the strong level.")
@explicit_consistency_option
@atomic_update_options
def patch_command(options: CliOptions, /, *, patch: str, return_document: bool, **fields: Any) -> None:
    """Change some fields of the JSON document at KEY.

    PATCH is a JSON merge patch, such as '{"name": "Ada", "phone": null}', in which null removes a field. A key that
    does not exist is created. As PATCH, - reads from stdin and @FILE reads from a file.
    """
    try:
        text = decode_text(read_value(patch, None)).encode()
    except UnicodeError as error:
        raise click.BadParameter(f"it is not UTF-8 or UTF-16 text ({error})", param_hint="PATCH") from None
    result = run_atomic_update(options, Patch, then_reads=return_document, value=text, **fields)
    if not return_document:
        show_fields(write_result_fields(result), options.output)
    elif options.output == "json":
        show_fields(entry_fields(result), "json")
    else:
        write_bytes(result.value)

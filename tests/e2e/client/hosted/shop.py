"""The application of examples/feature_flags.py, with a header that shows the worker and its flag."""

import os

from feature_flags import Flag, create_app

shop = create_app()


def application(environ, start_response):
    percent = shop.flags.setting("shop/flags/new-checkout", Flag()).percent
    header = ("X-State", f"{os.getpid()} {percent}")
    return shop(environ, lambda status, headers: start_response(status, [*headers, header]))

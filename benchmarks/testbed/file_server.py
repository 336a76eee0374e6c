"""Serves a folder over HTTP with range requests, as a public bucket would.

python -m benchmarks.testbed.file_server FOLDER HOST PORT
"""

from __future__ import annotations

import sys
from functools import partial

from aiohttp import web

if __name__ == "__main__":
    folder, host, port = sys.argv[1:]
    application = web.Application()
    application.router.add_static("/", folder, show_index=True)
    web.run_app(application, host=host, port=int(port), print=partial(print, flush=True))

"""`tessera stop` as on a busy machine, where the run's driver is done before the command asks again."""

import sys

from orchestrator.cli.main import main
from orchestrator.run.operate import stop

if __name__ == "__main__":
    stop.POLL_S = 4.0
    sys.exit(main(["stop", *sys.argv[1:]]))

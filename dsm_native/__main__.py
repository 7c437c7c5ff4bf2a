"""Run the `dsm` command as `python -m dsm_native`."""

import sys

from dsm_native._tools.cli import main

sys.exit(main())

"""Run the `dsm` command as `python -m dsm_native`."""

import sys

from dsm_native.cli import main

sys.exit(main())

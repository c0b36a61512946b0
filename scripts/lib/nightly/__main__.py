"""`scripts/test nightly` starts this package once the tests are built."""

import sys

from nightly.main import main

sys.exit(main())

"""Runs schemathesis against a server, with the document that it serves: fuzz.py CONFIGURATION URL

QUORATE_OPENAPI_CASES=N makes the run longer: N random cases for each operation instead of 10.
QUORATE_OPENAPI_SEED chooses other cases.
"""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from document import fetch_document, list_routes


def forbid_undocumented_responses(document):
    """Makes the document forbid fields and statuses that it does not list.

    The served document allows them, because clients must expect new fields and rare errors. In this
    test, they mean that the document is incomplete.
    """
    for name, schema in document["components"]["schemas"].items():
        # The names of protobuf's messages contain a dot. They are also requests, in which unknown
        # fields are allowed.
        if "." not in name:
            schema["additionalProperties"] = False
    for route in list_routes(document):
        route.operation["responses"].pop("default", None)


def main(config_path, url):
    document = fetch_document(url)
    forbid_undocumented_responses(document)

    cases_per_operation = os.environ.get("QUORATE_OPENAPI_CASES")
    command = [
        sys.executable,
        "-m",
        "schemathesis.cli",
        "--config-file",
        Path(config_path).resolve(),
        "run",
        "openapi.json",
    ]
    command += [
        "--url",
        url,
        "--seed",
        os.environ.get("QUORATE_OPENAPI_SEED", "1"),
        "--max-examples",
        cases_per_operation or "10",
    ]
    command += [
        "--generation-database",
        "none",
        "--generation-with-security-parameters",
        "false",
        "--max-redirects",
        "0",
    ]
    # Health checks are about the speed of the generators, which depends on the machine.
    command += ["--suppress-health-check", "all", "--request-timeout", "120", "--no-color"]

    environment = os.environ | {"NO_PROXY": "*", "no_proxy": "*", "PYTHONHASHSEED": "0"}
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "openapi.json").write_text(json.dumps(document))
        return subprocess.run(command, cwd=folder, env=environment, check=False).returncode


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))

"""The parts of scripts/chart-trial that a passing run does not prove."""

import json
import unittest

from chart_trial.pods.variables import environment, expand
from launcher.client import Response, to_base64
from launcher.history import History
from launcher.processes import Failure

CLIENT_ID = 1


class FakeNode:
    """Gives the same response to every call."""

    name = "quorate-0"

    def __init__(self, status, answer):
        self._response = Response(status, json.dumps(answer))

    def call(self, _method, _request):
        return self._response


def range_response(**revisions):
    """A response with the key `p/NAME` at the given revision, for each argument NAME."""
    revisions_by_key = {to_base64(f"p/{name}"): revision for name, revision in revisions.items()}
    return {
        "kvs": [
            {
                "key": key,
                "value": key,
                "create_revision": revision,
                "mod_revision": revision,
                "version": 1,
            }
            for key, revision in revisions_by_key.items()
        ]
    }


class Writes(unittest.TestCase):
    def setUp(self):
        # The history records the clients' requests, here for keys with the prefix `p/`.
        self.history = History("p/")
        for name, revision in {"a": 2, "b": 3}.items():
            self.history.put(
                CLIENT_ID,
                FakeNode(200, {"header": {"revision": revision, "cluster_id": "7"}}),
                name,
            )

    def test_a_write_that_is_missing_or_has_another_revision_is_lost(self):
        # "n" is the name of the node that gave the response.
        self.history.require_writes("n", range_response(a=2, b=3))
        for wrong_response in [range_response(a=2), range_response(a=2, b=4), {}]:
            with self.assertRaisesRegex(Failure, "acknowledged writes"):
                self.history.require_writes("n", wrong_response)

    def test_an_archive_needs_only_the_writes_up_to_its_end(self):
        self.history.require_writes("n", range_response(a=2), up_to=2)
        with self.assertRaises(Failure):
            self.history.require_writes("n", range_response(a=2), up_to=3)

    def test_only_the_refusal_of_a_standby_is_certain(self):
        for message, outcome in {
            "this cluster is a standby": "failed",
            "request timed out": "unknown",
        }.items():
            self.history.put(CLIENT_ID, FakeNode(503, {"message": message}), "c")
            self.assertEqual(list(self.history.records[-1]["outcome"]), [outcome])
        self.assertNotIn("p/c", self.history.acknowledged)


class Variables(unittest.TestCase):
    def test_commands_are_expanded_as_in_kubernetes(self):
        self.assertEqual(expand("$(A) $$(A) $(B) $A $$ ${A}", {"A": "1"}), "1 $(A) $(B) $A $ ${A}")

    def test_a_variable_sees_only_earlier_ones_and_replaces_those_of_a_map(self):
        variables = [
            {"name": "A", "value": "$(B)$(C)"},
            {"name": "B", "value": "own"},
            {"name": "C", "value": "late"},
        ]
        container = {"envFrom": [{"configMapRef": {"name": "m"}}], "env": variables}
        self.assertEqual(
            environment(container, pod={}, pod_ip="", get_object=lambda _: {"data": {"B": "map"}}),
            {"A": "map$(C)", "B": "own", "C": "late"},
        )

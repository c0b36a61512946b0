"""Sends the example of every operation to a new node with authentication: examples.py URL

Checks that exactly those callers are refused whom `x-access` excludes, and that all responses match
the document. Of a stream, only the first message is read.
"""

import json
import sys

import jsonschema_rs
import requests
from document import example_body, example_target, fetch, operations, resolved

# The values of `x-access`, with one caller for each: no login, a user without permissions, a user
# with access to all keys, and root. Each caller may do what the earlier ones may.
CALLERS = ["anyone", "user", "keys", "root"]
REFUSALS = ("user name is empty", "permission denied")
# With the URLs of their examples, the node would contact other hosts.
WITHOUT_BODY = ("MemberAdd", "MemberUpdate")


class Node:
    def __init__(self, url):
        self.url = url
        self.tokens = {}
        self.session = requests.Session()
        self.session.trust_env = False

    def send(self, caller, method, target, body):
        headers = {"Authorization": self.tokens.get(caller)}
        return self.session.request(
            method, self.url + target, data=body, headers=headers, stream=True, timeout=120
        )

    def call(self, path, **fields):
        response = self.send("root", "POST", f"/v3/{path}", json.dumps(fields))
        assert response.ok, f"{path}: {response.text}"
        return response.json()

    def add_callers(self):
        for name in CALLERS[1:]:
            self.call("auth/user/add", name=name, password="secret")
            self.call("auth/role/add", name=name)
            self.call("auth/user/grant", user=name, role=name)
        self.call(
            "auth/role/grant",
            name="keys",
            perm={"permType": "READWRITE", "key": "AA==", "range_end": "AA=="},
        )

    def enable_authentication(self):
        self.call("auth/enable")
        for name in CALLERS[1:]:
            login = self.call("auth/authenticate", name=name, password="secret")
            self.tokens[name] = login["token"]

    def restore_data(self):
        """Writes what the examples refer to: the lease 7, and with it the keys foo, job/7 and
        greeting.
        """
        if "7" not in [lease["ID"] for lease in self.call("lease/leases").get("leases", [])]:
            self.call("lease/grant", ID=7, TTL=3600)
        keys = ["Zm9v", "am9iLzc=", "Z3JlZXRpbmc="]
        self.call("kv/txn", success=[{"request_put": {"key": key, "lease": 7}} for key in keys])


def first_message(response, operation):
    with response:
        return (
            next(response.iter_lines(chunk_size=None)).decode()
            if operation.get("x-stream")
            else response.text
        )


def check_response(document, operation, response, text):
    responses, status = operation["responses"], str(response.status_code)
    described = responses.get(status) or responses.get(f"{status[0]}XX")
    assert described, "the status is not in the document"

    if content := resolved(document, described).get("content"):
        kind = response.headers["Content-Type"].split(";")[0]
        assert kind in content, f"{kind} is not in the document"
        if schema := content[kind].get("schema"):
            jsonschema_rs.validate(
                schema | {"components": document["components"]}, json.loads(text)
            )


def check_operation(node, document, method, path, operation):
    assert operation.get("summary"), "it has no summary"
    access = CALLERS.index(operation["x-access"])
    assert (operation.get("security") == []) == (access == 0), "`security` contradicts `x-access`"

    body = None if operation["operationId"] in WITHOUT_BODY else example_body(operation)
    node.restore_data()
    for rank, caller in enumerate(CALLERS[: access + 1]):
        response = node.send(caller, method, example_target(path, operation), body)
        text = first_message(response, operation)
        try:
            # The document itself may quote these messages.
            is_refused = path != "/openapi.json" and any(refusal in text for refusal in REFUSALS)
            assert is_refused == (rank < access), f"it is for {operation['x-access']}"
            assert "invalid JSON" not in text, "the example is invalid"
            check_response(document, operation, response, text)
        except (AssertionError, jsonschema_rs.ValidationError) as error:
            raise AssertionError(
                f"{error}, but {caller} got {response.status_code} {text[:300]}"
            ) from error


def check_errors_outside_operations(node, document):
    """They have the same form as all others."""
    problem = document["components"]["schemas"]["Problem"]
    for method, target, status in [
        ("GET", "/v1/missing", 404),
        ("PUT", "/v1/cluster", 405),
        ("POST", "/v1/cluster/leader/%FF", 400),
    ]:
        response = node.send("root", method, target, None)
        assert response.status_code == status, f"{method} {target}: {response.status_code}"
        assert status != 405 or response.headers["Allow"] == "GET,HEAD"
        jsonschema_rs.validate(problem, response.json())


def main(url):
    node, document = Node(url), fetch(url)
    check_errors_outside_operations(node, document)
    node.add_callers()
    node.enable_authentication()

    failures = []
    # Disabling authentication comes last, because nobody is refused afterwards.
    for method, path, operation in sorted(
        operations(document), key=lambda found: found[1] == "/v3/auth/disable"
    ):
        try:
            check_operation(node, document, method, path, operation)
        except AssertionError as error:
            failures.append(f"{method} {path}: {error}")
    return "\n".join(failures) or 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))

"""Sends the example of every operation to a new node with authentication: examples.py URL

Checks that exactly those callers are refused whom `x-access` excludes, and that all responses match
the document. Of a stream, only the first message is read.
"""

import json
import sys

import jsonschema_rs
import requests
from document import example_body, example_target, fetch_document, list_routes, resolve_ref

# The values of `x-access`, with one caller for each: no login, a user without permissions, a user
# with access to all keys, and root. Each caller may do what the earlier ones may.
CALLERS = ["anyone", "user", "keys", "root"]
CALLERS_WITH_LOGIN = CALLERS[1:]
REFUSAL_MESSAGES = ("user name is empty", "permission denied")
# The example bodies of these operations contain URLs that the node would connect to.
OPERATIONS_SENT_WITHOUT_BODY = ("MemberAdd", "MemberUpdate")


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

    def post_as_root(self, path, **fields):
        response = self.send("root", "POST", f"/v3/{path}", json.dumps(fields))
        assert response.ok, f"{path}: {response.text}"
        return response.json()

    def add_callers(self):
        for name in CALLERS_WITH_LOGIN:
            self.post_as_root("auth/user/add", name=name, password="secret")
            self.post_as_root("auth/role/add", name=name)
            self.post_as_root("auth/user/grant", user=name, role=name)
        # In etcd, the range from a zero byte to a zero byte ("AA==" in base64) covers all keys.
        self.post_as_root(
            "auth/role/grant",
            name="keys",
            perm={"permType": "READWRITE", "key": "AA==", "range_end": "AA=="},
        )

    def enable_authentication(self):
        self.post_as_root("auth/enable")
        for name in CALLERS_WITH_LOGIN:
            login = self.post_as_root("auth/authenticate", name=name, password="secret")
            self.tokens[name] = login["token"]

    def write_example_data(self):
        """Writes what the examples refer to: the lease 7, and with it the keys foo, job/7 and
        greeting.
        """
        if "7" not in [
            lease["ID"] for lease in self.post_as_root("lease/leases").get("leases", [])
        ]:
            self.post_as_root("lease/grant", ID=7, TTL=3600)
        base64_keys = ["Zm9v", "am9iLzc=", "Z3JlZXRpbmc="]
        self.post_as_root(
            "kv/txn", success=[{"request_put": {"key": key, "lease": 7}} for key in base64_keys]
        )


def read_body_or_first_message(response, operation):
    with response:
        return (
            next(response.iter_lines(chunk_size=None)).decode()
            if operation.get("x-stream")
            else response.text
        )


def check_response(document, operation, response, text):
    responses, status = operation["responses"], str(response.status_code)
    documented_response = responses.get(status) or responses.get(f"{status[0]}XX")
    assert documented_response, "the status is not in the document"

    if content := resolve_ref(document, documented_response).get("content"):
        content_type = response.headers["Content-Type"].split(";")[0]
        assert content_type in content, f"{content_type} is not in the document"
        if schema := content[content_type].get("schema"):
            # The schema needs the document's components to resolve its references.
            jsonschema_rs.validate(
                schema | {"components": document["components"]}, json.loads(text)
            )


def check_operation(node, document, method, path, operation):
    assert operation.get("summary"), "it has no summary"
    required_rank = CALLERS.index(operation["x-access"])
    needs_no_login = operation.get("security") == []
    assert needs_no_login == (required_rank == 0), "`security` contradicts `x-access`"

    body = (
        None
        if operation["operationId"] in OPERATIONS_SENT_WITHOUT_BODY
        else example_body(operation)
    )
    node.write_example_data()
    # Try each caller that must be refused, and then the first one that must be admitted.
    for rank, caller in enumerate(CALLERS[: required_rank + 1]):
        response = node.send(caller, method, example_target(path, operation), body)
        text = read_body_or_first_message(response, operation)
        try:
            # The document itself may quote these messages.
            is_refused = path != "/openapi.json" and any(
                refusal in text for refusal in REFUSAL_MESSAGES
            )
            assert is_refused == (rank < required_rank), f"it is for {operation['x-access']}"
            assert "invalid JSON" not in text, "the example is invalid"
            check_response(document, operation, response, text)
        except (AssertionError, jsonschema_rs.ValidationError) as error:
            raise AssertionError(
                f"{error}, but {caller} got {response.status_code} {text[:300]}"
            ) from error


def check_errors_outside_operations(node, document):
    """Checks that the errors for an unknown path, a wrong method and an undecodable path match the
    `Problem` schema, like the errors of documented operations.
    """
    problem_schema = document["components"]["schemas"]["Problem"]
    for method, target, status in [
        ("GET", "/v1/missing", 404),
        ("PUT", "/v1/cluster", 405),
        ("POST", "/v1/cluster/leader/%FF", 400),
    ]:
        response = node.send("root", method, target, body=None)
        assert response.status_code == status, f"{method} {target}: {response.status_code}"
        assert status != 405 or response.headers["Allow"] == "GET,HEAD"
        jsonschema_rs.validate(problem_schema, response.json())


def main(url):
    node, document = Node(url), fetch_document(url)
    check_errors_outside_operations(node, document)
    node.add_callers()
    node.enable_authentication()

    failures = []
    # Disabling authentication comes last, because no caller is refused afterwards.
    for method, path, operation in sorted(
        list_routes(document), key=lambda route: route.path == "/v3/auth/disable"
    ):
        try:
            check_operation(node, document, method, path, operation)
        except AssertionError as error:
            failures.append(f"{method} {path}: {error}")
    # `sys.exit` prints a string and exits with 1.
    return "\n".join(failures) or 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))

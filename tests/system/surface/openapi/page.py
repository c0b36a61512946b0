"""Prints the generated part of docs/reference/http-api.md: page.py NODE_URL WEB_URL"""

import re
import shlex
import sys

from document import example_body, example_target, fetch, operations, resolved


def anchor(heading):
    return re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-")


def table(head, rows):
    lines = [head, ["---"] * len(head), *rows]
    return "\n".join(
        "| " + " | ".join(cell.replace("|", "\\|") for cell in line) + " |" for line in lines
    )


def is_gateway(path):
    """Whether the route belongs to etcd's JSON gateway, which offers the gRPC API over HTTP."""
    return path.startswith("/v3/")


def name_of(reference):
    return reference["$ref"].split("/")[-1]


class ServerReference:
    """The part of the page about one server.

    `prefix` keeps its headings apart from those of the other one.
    """

    def __init__(self, document, address, prefix):
        self.document, self.address, self.prefix = document, address, prefix
        tags = [tag["name"] for tag in document["tags"]]
        self.operations = sorted(
            operations(document), key=lambda found: (tags.index(found[2]["tags"][0]), found[1])
        )
        # Errors that several routes have, by status and name. They are explained once.
        self.errors = {}
        # So are the parameters that several routes have.
        self.shared = list(document["components"].get("parameters", {}).values())

    def link(self, text, heading):
        return f"[{text}](#{anchor(self.prefix + heading)})"

    def index(self):
        """The table of all routes, except those of etcd's JSON gateway."""
        rows = [
            [
                self.link(f"`{method} {path}`", f"{method} {path}"),
                operation["summary"],
                operation.get("x-access", "anyone"),
            ]
            for method, path, operation in self.operations
            if not is_gateway(path)
        ]
        return table(["route", "purpose", "access"], rows)

    def sections(self):
        """Yields the Markdown blocks that describe the routes, common errors and objects."""
        yield f"## {self.document['info']['title']}"
        yield self.document["info"]["description"].strip()

        for tag in self.document["tags"]:
            yield f"## {self.prefix}{tag['name']}"
            yield tag["description"]
            routes = [route for route in self.operations if tag["name"] in route[2]["tags"]]
            if is_gateway(routes[0][1]):
                yield self.gateway(routes)
            else:
                for route in routes:
                    yield from self.operation(*route)

        if self.shared:
            yield f"## {self.prefix}Common parameters"
            yield self.parameters(self.shared)

        yield f"## {self.prefix}Common errors"
        yield self.responses((status, error) for (status, _), error in sorted(self.errors.items()))

        yield f"## {self.prefix}Objects"
        schemas = self.document["components"]["schemas"]
        # etcd's messages have a dot in their names. They are left to the document itself.
        for name in sorted(name for name in schemas if "." not in name):
            yield f"### {self.prefix}{name}"
            if description := schemas[name].get("description"):
                yield description
            yield self.fields(schemas[name])

    def gateway(self, routes):
        """etcd defines these routes, so an example of each is enough."""
        rows = []
        for _, path, operation in routes:
            for status in ("4XX", "5XX"):
                response = operation["responses"][status]
                self.errors[status, name_of(response)] = response
            purpose = f"{operation['summary']}. {operation.get('description', '')}".strip()
            purpose += " Streams JSON lines." if operation["x-stream"] else ""
            rows.append(
                [f"`{path}`", purpose, operation["x-access"], f"`{example_body(operation)}`"]
            )
        return table(["POST to", "purpose", "access", "example body"], rows)

    def parameters(self, parameters):
        rows = []
        for parameter in parameters:
            place = "" if parameter["in"] == "query" else f" ({parameter['in']})"
            rows.append(
                [
                    f"`{parameter['name']}`{place}",
                    self.type(parameter["schema"]),
                    parameter["description"],
                ]
            )
        return table(["parameter", "type", "meaning"], rows)

    def operation(self, method, path, operation):
        # As code, because mdBook takes braces at the end of a heading for attributes.
        yield f"### {self.prefix}`{method} {path}`"
        yield f"{operation['summary']}. {operation.get('description', '')}".strip()
        yield f"```sh\n{self.curl(method, path, operation)}\n```"

        if specific := [
            parameter for parameter in operation["parameters"] if parameter not in self.shared
        ]:
            yield self.parameters(specific)
        if shared := [
            f"`{parameter['name']}`"
            for parameter in operation["parameters"]
            if parameter in self.shared
        ]:
            yield f"{self.link('Common parameters', 'Common parameters')}: {', '.join(shared)}."
        if body := operation.get("requestBody"):
            yield f"Request: {body.get('description') or self.body(body)}"

        # Shared JSON errors are described once, under "Common errors".
        own, common = [], []
        for status, response in operation["responses"].items():
            if "$ref" in response and list(resolved(self.document, response)["content"]) == [
                "application/json"
            ]:
                self.errors[status, name_of(response)] = response
                common.append(status)
            else:
                own.append((status, response))
        yield self.responses(own)
        if common := [status for status in common if status != "default"]:
            yield f"{self.link('Common errors', 'Common errors')}: {', '.join(common)}."

    def curl(self, method, path, operation):
        words, body = ["curl"], example_body(operation)
        if operation.get("x-stream"):
            words.append("-N")
        # curl chooses GET without a body, and POST with one.
        if method != ("GET" if body is None else "POST"):
            words += ["-X", method]
        words.append(self.address + example_target(path, operation))
        if body is not None:
            # Only the web app, which is the server with a prefix, looks at the content type.
            words += ["-H", "Content-Type: application/json"] if self.prefix else []
            words += ["-d", body]
        return shlex.join(words)

    def responses(self, responses):
        lines = []
        for status, response in responses:
            response = resolved(self.document, response)
            headers = ", ".join(f"`{name}`" for name in response.get("headers", {}))
            meaning = response["description"] + (f" Headers: {headers}." if headers else "")
            body = self.body(response)
            # The introduction says what the body of an error is.
            if body and body != self.link("Problem", "Problem"):
                meaning += f" Body: {body}."
            lines.append(f"- **{status.replace('default', 'Other')}**: {meaning}")
        return "\n".join(lines)

    def body(self, message):
        content = message.get("content", {}).items()
        return " or ".join(
            self.type(media["schema"]) if "schema" in media else f"`{kind}`"
            for kind, media in content
        )

    def fields(self, schema):
        rows = []
        required = schema.get("required")
        for name, field in schema["properties"].items():
            kind = self.type(field) + (", optional" if required and name not in required else "")
            rows.append([f"`{name}`", kind, field.get("description", "")])

        if any(meaning for _, _, meaning in rows):
            return table(["field", "type", "meaning"], rows)
        return "Fields: " + ", ".join(f"{name} ({kind})" for name, kind, _ in rows) + "."

    def type(self, schema):
        if "$ref" in schema:
            name = name_of(schema)
            return self.link(name, name)
        if choices := schema.get("oneOf") or schema.get("anyOf"):
            return " or ".join(map(self.type, choices))
        if schema["type"] == "array":
            return f"list of {self.type(schema['items'])}"
        if schema["type"] == "object":
            if "properties" not in schema:
                return "object"
            fields = schema["properties"].items()
            described = [
                f"`{name}`: {self.type(field)}" + description_suffix(field)
                for name, field in fields
            ]
            return "{" + ", ".join(described) + "}"
        return plain_type(schema)


def description_suffix(field):
    return f" ({field['description'].removesuffix('.')})" if "description" in field else ""


def plain_type(schema):
    if "enum" in schema:
        text = " or ".join(f"`{value}`" for value in schema["enum"])
    elif schema["type"] == "string":
        text = {"byte": "base64"}.get(schema.get("format"), schema.get("format", "string"))
    else:
        text = " or ".join(schema["type"]) if isinstance(schema["type"], list) else schema["type"]

    if "minimum" in schema:
        text += f" from {schema['minimum']}"
        if "maximum" in schema:
            text += f" to {schema['maximum']}"
    return text + (f", by default {schema['default']}" if "default" in schema else "")


def main(node_url, web_url):
    node = ServerReference(fetch(node_url), "localhost:2379", "")
    web = ServerReference(fetch(web_url), "localhost:8080", "Web app: ")
    blocks = [
        "## Routes of a node",
        node.index(),
        "## Routes of the web app",
        web.index(),
        *node.sections(),
        *web.sections(),
    ]

    anchors = [anchor(block.split(" ", 1)[1]) for block in blocks if block.startswith("#")]
    assert len(set(anchors)) == len(anchors), "two headings have the same anchor"
    sys.stdout.buffer.write(("\n\n".join(blocks) + "\n").encode())


if __name__ == "__main__":
    main(*sys.argv[1:])

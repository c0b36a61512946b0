"""Prints the generated part of docs/reference/http-api.md: page.py NODE_URL WEB_URL"""

import re
import shlex
import sys

from document import example_body, example_target, fetch, operations, resolved


def anchor(heading):
    return re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-")


def table(head, rows):
    lines = [head, ["---"] * len(head), *rows]
    return "\n".join("| " + " | ".join(cell.replace("|", "\\|") for cell in line) + " |" for line in lines)


def name_of(reference):
    return reference["$ref"].split("/")[-1]


class Part:
    """The part of the page about one server. `prefix` keeps its headings apart from those of the other one."""

    def __init__(self, document, address, prefix):
        self.document, self.address, self.prefix = document, address, prefix
        tags = [tag["name"] for tag in document["tags"]]
        self.operations = sorted(operations(document), key=lambda found: (tags.index(found[2]["tags"][0]), found[1]))
        # Errors that several routes have, by status and name. They are explained once.
        self.errors = {}

    def link(self, text, heading):
        return f"[{text}](#{anchor(self.prefix + heading)})"

    def index(self):
        rows = [
            [self.link(f"`{method} {path}`", f"{method} {path}"), operation["summary"], operation.get("x-access", "anyone")]
            for method, path, operation in self.operations
            if not operation.get("deprecated")
        ]
        return table(["route", "purpose", "access"], rows)

    def sections(self):
        yield f"## {self.document['info']['title']}"
        yield self.document["info"]["description"].strip()
        for tag in self.document["tags"]:
            yield f"## {self.prefix}{tag['name']}"
            yield tag["description"]
            for method, path, operation in self.operations:
                if tag["name"] in operation["tags"]:
                    yield from self.operation(method, path, operation)
        yield f"## {self.prefix}Common errors"
        yield self.responses((status, error) for (status, _), error in sorted(self.errors.items()))
        yield f"## {self.prefix}Objects"
        schemas = self.document["components"]["schemas"]
        for name in sorted(schemas, key=lambda name: ("." in name, name)):
            if name not in self.inlined():
                yield f"### {self.prefix}{name}"
                if description := schemas[name].get("description"):
                    yield description
                yield self.fields(schemas[name])

    def inlined(self):
        """The messages of the gateway's requests and responses, which are shown at their routes, unless others contain them."""
        schemas = self.document["components"]["schemas"]
        contained = set(re.findall(r"schemas/([\w.]+)", str(schemas)))
        return {name for name in schemas if "." in name} - contained

    def operation(self, method, path, operation):
        # As code, because mdBook takes braces at the end of a heading for attributes.
        yield f"### {self.prefix}`{method} {path}`"
        yield f"{operation['summary']}. {operation.get('description', '')}".strip()
        if operation.get("deprecated"):
            return
        yield f"```sh\n{self.curl(method, path, operation)}\n```"
        if parameters := operation["parameters"]:
            rows = [[f"`{one['name']}`", one["in"], self.type(one["schema"]), one["description"]] for one in parameters]
            yield table(["parameter", "in", "type", "meaning"], rows)
        if body := operation.get("requestBody"):
            yield f"Request: {body.get('description') or self.body(body)}"
        own, common = [], []
        for status, response in operation["responses"].items():
            if "$ref" in response and list(resolved(self.document, response)["content"]) == ["application/json"]:
                self.errors[status, name_of(response)] = response
                common.append(status)
            else:
                own.append((status, response))
        if path.startswith("/v3/"):
            yield f"Response{', one in each line' if operation['x-stream'] else ''}: {self.body(own[0][1])}"
            return
        yield self.responses(own)
        if common := [status for status in common if status != "default"]:
            yield f"{self.link('Common errors', 'Common errors')}: {', '.join(common)}."

    def curl(self, method, path, operation):
        words, body = ["curl"], example_body(operation)
        if operation.get("x-stream"):
            words.append("-N")
        if method != ("GET" if body is None else "POST"):
            words += ["-X", method]
        words.append(self.address + example_target(path, operation))
        if body is not None:
            # Only the web app looks at the content type.
            words += ["-H", "Content-Type: application/json"] if self.prefix else []
            words += ["-d", body]
        return shlex.join(words)

    def responses(self, responses):
        rows = []
        for status, response in responses:
            response = resolved(self.document, response)
            headers = ", ".join(f"`{name}`" for name in response.get("headers", {}))
            meaning = response["description"] + (f" Headers: {headers}." if headers else "")
            rows.append([status.replace("default", "other"), meaning, self.body(response)])
        return table(["status", "meaning", "body"], rows)

    def body(self, message):
        content = message.get("content", {}).items()
        return " or ".join(self.type(media["schema"]) if "schema" in media else f"`{kind}`" for kind, media in content)

    def fields(self, schema):
        rows = [[f"`{name}`", self.type(field), field.get("description", "")] for name, field in schema["properties"].items()]
        required = schema.get("required")
        for row, name in zip(rows, schema["properties"], strict=True):
            row[1] += ", optional" if required and name not in required else ""
        return table(["field", "type", "meaning"], rows) if rows else "It has no fields."

    def type(self, schema):
        if "$ref" in schema:
            name = name_of(schema)
            return self.type(resolved(self.document, schema)) if name in self.inlined() else self.link(name.split(".")[-1], name)
        if choices := schema.get("oneOf") or schema.get("anyOf"):
            return " or ".join(map(self.type, choices))
        if schema["type"] == "array":
            return f"list of {self.type(schema['items'])}"
        if schema["type"] == "object":
            if "properties" not in schema:
                return "object"
            fields = schema["properties"].items()
            return "{" + ", ".join(f"`{name}`: {self.type(field)}" + noted(field) for name, field in fields) + "}"
        return plain_type(schema)


def noted(field):
    return f" ({field['description'].removesuffix('.')})" if "description" in field else ""


def plain_type(schema):
    if "enum" in schema:
        text = " or ".join(f"`{value}`" for value in schema["enum"])
    elif schema["type"] == "string":
        text = {"byte": "base64"}.get(schema.get("format"), schema.get("format", "string"))
    else:
        text = " or ".join(schema["type"]) if isinstance(schema["type"], list) else schema["type"]
    if "minimum" in schema:
        text += f" from {schema['minimum']}" + (f" to {schema['maximum']}" if "maximum" in schema else "")
    return text + (f", by default {schema['default']}" if "default" in schema else "")


def main(node_url, web_url):
    node = Part(fetch(node_url), "localhost:2379", "")
    web = Part(fetch(web_url), "localhost:8080", "Web app: ")
    blocks = ["## Routes of a node", node.index(), "## Routes of the web app", web.index(), *node.sections(), *web.sections()]
    anchors = [anchor(block.split(" ", 1)[1]) for block in blocks if block.startswith("#")]
    assert len(set(anchors)) == len(anchors), "two headings have the same anchor"
    sys.stdout.buffer.write(("\n\n".join(blocks) + "\n").encode())


if __name__ == "__main__":
    main(*sys.argv[1:])

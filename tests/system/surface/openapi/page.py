"""Prints the generated part of docs/reference/http-api.md: page.py NODE_URL WEB_URL"""

import re
import shlex
import sys

from document import example_body, example_target, fetch_document, list_routes, resolve_ref


def anchor(heading):
    return re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-")


def table(header, rows):
    lines = [header, ["---"] * len(header), *rows]
    return "\n".join(
        "| " + " | ".join(cell.replace("|", "\\|") for cell in line) + " |" for line in lines
    )


def is_gateway(path):
    """Whether the route belongs to etcd's JSON gateway, which offers the gRPC API over HTTP."""
    return path.startswith("/v3/")


def component_name(reference):
    return reference["$ref"].split("/")[-1]


class ServerReference:
    """The part of the page about one server.

    `heading_prefix` distinguishes its headings from those of the other server.
    """

    def __init__(self, document, address, heading_prefix):
        self.document, self.address, self.heading_prefix = document, address, heading_prefix
        tags = [tag["name"] for tag in document["tags"]]
        self.routes = sorted(
            list_routes(document),
            key=lambda route: (tags.index(route.operation["tags"][0]), route.path),
        )
        # The errors that several routes share, by status and name. Formatting a route adds its
        # errors here, and `sections` describes them once, after the routes.
        self.common_errors = {}
        self.common_parameters = list(document["components"].get("parameters", {}).values())

    def link(self, text, heading):
        return f"[{text}](#{anchor(self.heading_prefix + heading)})"

    def format_route_index(self):
        """The table of all routes, except those of etcd's JSON gateway."""
        rows = [
            [
                self.link(f"`{method} {path}`", f"{method} {path}"),
                operation["summary"],
                operation.get("x-access", "anyone"),
            ]
            for method, path, operation in self.routes
            if not is_gateway(path)
        ]
        return table(["route", "purpose", "access"], rows)

    def sections(self):
        """Yields the Markdown blocks that describe the routes, common errors and objects."""
        yield f"## {self.document['info']['title']}"
        yield self.document["info"]["description"].strip()

        for tag in self.document["tags"]:
            yield f"## {self.heading_prefix}{tag['name']}"
            yield tag["description"]
            routes = [route for route in self.routes if tag["name"] in route.operation["tags"]]
            if is_gateway(routes[0].path):
                yield self.format_gateway_table(routes)
            else:
                for route in routes:
                    yield from self.route_sections(*route)

        if self.common_parameters:
            yield f"## {self.heading_prefix}Common parameters"
            yield self.format_parameters(self.common_parameters)

        yield f"## {self.heading_prefix}Common errors"
        yield self.format_responses(
            (status, error) for (status, _), error in sorted(self.common_errors.items())
        )

        yield f"## {self.heading_prefix}Objects"
        schemas = self.document["components"]["schemas"]
        # etcd's messages have a dot in their names. They are left to the document itself.
        for name in sorted(name for name in schemas if "." not in name):
            yield f"### {self.heading_prefix}{name}"
            if description := schemas[name].get("description"):
                yield description
            yield self.format_fields(schemas[name])

    def format_gateway_table(self, routes):
        """etcd defines these routes, so an example of each is enough."""
        rows = []
        for _, path, operation in routes:
            for status in ("4XX", "5XX"):
                response = operation["responses"][status]
                self.common_errors[status, component_name(response)] = response
            purpose = f"{operation['summary']}. {operation.get('description', '')}".strip()
            purpose += " Streams JSON lines." if operation["x-stream"] else ""
            rows.append(
                [f"`{path}`", purpose, operation["x-access"], f"`{example_body(operation)}`"]
            )
        return table(["POST to", "purpose", "access", "example body"], rows)

    def format_parameters(self, parameters):
        rows = []
        for parameter in parameters:
            location_suffix = "" if parameter["in"] == "query" else f" ({parameter['in']})"
            rows.append(
                [
                    f"`{parameter['name']}`{location_suffix}",
                    self.format_type(parameter["schema"]),
                    parameter["description"],
                ]
            )
        return table(["parameter", "type", "meaning"], rows)

    def route_sections(self, method, path, operation):
        # The route is in backticks, because mdBook parses braces that end a heading as attributes.
        yield f"### {self.heading_prefix}`{method} {path}`"
        yield f"{operation['summary']}. {operation.get('description', '')}".strip()
        yield f"```sh\n{self.format_curl_command(method, path, operation)}\n```"

        if specific_parameters := [
            parameter
            for parameter in operation["parameters"]
            if parameter not in self.common_parameters
        ]:
            yield self.format_parameters(specific_parameters)
        if common_names := [
            f"`{parameter['name']}`"
            for parameter in operation["parameters"]
            if parameter in self.common_parameters
        ]:
            link = self.link("Common parameters", "Common parameters")
            yield f"{link}: {', '.join(common_names)}."
        if body := operation.get("requestBody"):
            yield f"Request: {body.get('description') or self.format_body_type(body)}"

        specific_responses, common_statuses = [], []
        for status, response in operation["responses"].items():
            if self.is_common_error(response):
                self.common_errors[status, component_name(response)] = response
                common_statuses.append(status)
            else:
                specific_responses.append((status, response))
        yield self.format_responses(specific_responses)
        if listed_statuses := [status for status in common_statuses if status != "default"]:
            yield f"{self.link('Common errors', 'Common errors')}: {', '.join(listed_statuses)}."

    def is_common_error(self, response):
        """Whether this is a shared JSON error, which is described once under "Common errors"."""
        if "$ref" not in response:
            return False
        content_types = list(resolve_ref(self.document, response)["content"])
        return content_types == ["application/json"]

    def format_curl_command(self, method, path, operation):
        words, body = ["curl"], example_body(operation)
        if operation.get("x-stream"):
            words.append("-N")
        # curl chooses GET without a body, and POST with one.
        if method != ("GET" if body is None else "POST"):
            words += ["-X", method]
        words.append(self.address + example_target(path, operation))
        if body is not None:
            # Only the web app checks the content type, and only its headings have a prefix.
            is_web_app = bool(self.heading_prefix)
            words += ["-H", "Content-Type: application/json"] if is_web_app else []
            words += ["-d", body]
        return shlex.join(words)

    def format_responses(self, responses):
        lines = []
        for status, response in responses:
            response = resolve_ref(self.document, response)
            headers = ", ".join(f"`{name}`" for name in response.get("headers", {}))
            meaning = response["description"] + (f" Headers: {headers}." if headers else "")
            body = self.format_body_type(response)
            # Errors have a `Problem` as their body, which the page's introduction already says.
            if body and body != self.link("Problem", "Problem"):
                meaning += f" Body: {body}."
            lines.append(f"- **{status.replace('default', 'Other')}**: {meaning}")
        return "\n".join(lines)

    def format_body_type(self, message):
        content = message.get("content", {}).items()
        return " or ".join(
            self.format_type(media["schema"]) if "schema" in media else f"`{kind}`"
            for kind, media in content
        )

    def format_fields(self, schema):
        rows = []
        required = schema.get("required")
        for name, field in schema["properties"].items():
            kind = self.format_type(field) + (
                ", optional" if required and name not in required else ""
            )
            rows.append([f"`{name}`", kind, field.get("description", "")])

        if any(meaning for _, _, meaning in rows):
            return table(["field", "type", "meaning"], rows)
        return "Fields: " + ", ".join(f"{name} ({kind})" for name, kind, _ in rows) + "."

    def format_type(self, schema):
        if "$ref" in schema:
            name = component_name(schema)
            return self.link(name, name)
        if choices := schema.get("oneOf") or schema.get("anyOf"):
            return " or ".join(map(self.format_type, choices))
        if schema["type"] == "array":
            return f"list of {self.format_type(schema['items'])}"
        if schema["type"] == "object":
            if "properties" not in schema:
                return "object"
            fields = schema["properties"].items()
            described = [
                f"`{name}`: {self.format_type(field)}" + description_suffix(field)
                for name, field in fields
            ]
            return "{" + ", ".join(described) + "}"
        return format_scalar_type(schema)


def description_suffix(field):
    return f" ({field['description'].removesuffix('.')})" if "description" in field else ""


def format_scalar_type(schema):
    if "enum" in schema:
        text = " or ".join(f"`{value}`" for value in schema["enum"])
    elif schema["type"] == "string":
        string_format = schema.get("format", "string")
        text = "base64" if string_format == "byte" else string_format
    else:
        text = " or ".join(schema["type"]) if isinstance(schema["type"], list) else schema["type"]

    if "minimum" in schema:
        text += f" from {schema['minimum']}"
        if "maximum" in schema:
            text += f" to {schema['maximum']}"
    return text + (f", by default {schema['default']}" if "default" in schema else "")


def main(node_url, web_url):
    node = ServerReference(fetch_document(node_url), "localhost:2379", heading_prefix="")
    web = ServerReference(fetch_document(web_url), "localhost:8080", heading_prefix="Web app: ")
    blocks = [
        "## Routes of a node",
        node.format_route_index(),
        "## Routes of the web app",
        web.format_route_index(),
        *node.sections(),
        *web.sections(),
    ]

    anchors = [anchor(block.split(" ", 1)[1]) for block in blocks if block.startswith("#")]
    assert len(set(anchors)) == len(anchors), "two headings have the same anchor"
    sys.stdout.buffer.write(("\n\n".join(blocks) + "\n").encode())


if __name__ == "__main__":
    main(*sys.argv[1:])

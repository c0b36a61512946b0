"""Reads a served OpenAPI document."""

import json
import urllib.request

METHODS = ("get", "put", "post", "delete")


def fetch(url):
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with direct.open(f"{url}/openapi.json", timeout=120) as response:
        return json.load(response)


def operations(document):
    """Yields the method, path and description of each operation, with the parameters of
    its path.
    """
    for path, item in document["paths"].items():
        for method in METHODS:
            if method in item:
                parameters = item.get("parameters", []) + item[method].get("parameters", [])
                parameters = [resolved(document, parameter) for parameter in parameters]
                yield method.upper(), path, item[method] | {"parameters": parameters}


def resolved(document, value):
    """The component that a `$ref` such as `#/components/KIND/NAME` names, or else `value`."""
    if "$ref" not in value:
        return value
    _, _, kind, name = value["$ref"].split("/")
    return document["components"][kind][name]


def example_target(path, operation):
    """The path with the examples of its parameters."""
    examples = {where: {} for where in ("path", "query", "header")}
    for parameter in operation["parameters"]:
        if "example" in parameter:
            examples[parameter["in"]][parameter["name"]] = parameter["example"]

    query = "&".join(f"{name}={value}" for name, value in examples["query"].items())
    return path.format(**examples["path"]) + (f"?{query}" if query else "")


def example_body(operation):
    """The example of the request's body as text; None if there is none."""
    for kind, media in operation.get("requestBody", {}).get("content", {}).items():
        if "example" in media:
            return json.dumps(media["example"]) if kind == "application/json" else media["example"]
    return None

"""Reads a served OpenAPI document."""

import json
import urllib.request
from typing import Any, NamedTuple

METHODS = ("get", "put", "post", "delete")


class Route(NamedTuple):
    method: str
    path: str
    operation: dict[str, Any]


def fetch_document(url):
    opener_without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener_without_proxy.open(f"{url}/openapi.json", timeout=120) as response:
        return json.load(response)


def list_routes(document):
    """Yields a `Route` for each operation. Its parameters include those that are declared for the
    whole path, with all references resolved.
    """
    for path, item in document["paths"].items():
        for method in METHODS:
            if method in item:
                parameters = item.get("parameters", []) + item[method].get("parameters", [])
                parameters = [resolve_ref(document, parameter) for parameter in parameters]
                yield Route(method.upper(), path, item[method] | {"parameters": parameters})


def resolve_ref(document, value):
    """The component that a `$ref` such as `#/components/KIND/NAME` names, or else `value`."""
    if "$ref" not in value:
        return value
    _, _, kind, name = value["$ref"].split("/")
    return document["components"][kind][name]


def example_target(path, operation):
    """The path and query of a request, filled in with the example values of the parameters."""
    examples = {location: {} for location in ("path", "query", "header")}
    for parameter in operation["parameters"]:
        if "example" in parameter:
            examples[parameter["in"]][parameter["name"]] = parameter["example"]

    query = "&".join(f"{name}={value}" for name, value in examples["query"].items())
    return path.format(**examples["path"]) + (f"?{query}" if query else "")


def example_body(operation):
    """The example of the request's body as text; None if there is none."""
    for content_type, media in operation.get("requestBody", {}).get("content", {}).items():
        if "example" in media:
            return (
                json.dumps(media["example"])
                if content_type == "application/json"
                else media["example"]
            )
    return None

//! Derives the paths and schemas of the JSON gateway from the protobuf descriptors, which the
//! gateway itself is driven by.
//!
//! The schemas give the form in which the gateway writes a message. It also reads others, such as
//! numbers without quotes.

use kv_proto::Method;
use prost_reflect::{DescriptorPool, FieldDescriptor, Kind, MessageDescriptor, MethodDescriptor};
use serde_json::{Value, json};

/// Adds all methods that have a path. `annotations` is the parsed `gateway.yaml`, with the
/// descriptions, examples and access rules that the descriptors lack.
pub(super) fn add_paths(document: &mut Value, annotations: &Value) {
    let pool = DescriptorPool::decode(kv_proto::FILE_DESCRIPTOR_SET);
    let pool = pool.expect("the generated descriptors are valid");

    for method in Method::ALL {
        let service = pool.get_service_by_name(method.service());
        let descriptor = service.and_then(|service| {
            service
                .methods()
                .find(|candidate| candidate.name() == method.name())
        });
        let descriptor = descriptor.expect("every method has a descriptor");

        for (index, path) in method.gateway_paths().iter().enumerate() {
            let mut operation =
                build_operation(&descriptor, &annotations["methods"][method.name()]);
            // A method's further paths are older aliases. Each needs a unique operation ID.
            if index > 0 {
                let primary_path = method.gateway_paths()[0];
                operation["operationId"] = format!("{}{}", method.name(), index + 1).into();
                operation["summary"] = format!("Older path of `/v3/{primary_path}`").into();
                operation["deprecated"] = true.into();
            }
            document["paths"][format!("/v3/{path}")]["post"] = operation;

            for message in [descriptor.input(), descriptor.output()] {
                add_schema(
                    &mut document["components"]["schemas"],
                    &message,
                    &annotations["fields"],
                );
            }
        }
    }
}

fn build_operation(method: &MethodDescriptor, annotation: &Value) -> Value {
    let (description, schema) = if method.is_server_streaming() {
        (
            "A stream with one such object in each line. An error ends it.",
            json!({"type": "object", "properties": {
                "result": schema_ref(&method.output()),
                "error": {"$ref": "#/components/schemas/StreamError"},
            }}),
        )
    } else {
        ("The response.", schema_ref(&method.output()))
    };

    let example = annotation
        .get("example")
        .cloned()
        .unwrap_or_else(|| json!({}));
    let mut operation = json!({
        "operationId": method.name(),
        "tags": [format!("etcd {}", method.parent_service().name())],
        "x-stream": method.is_server_streaming(),
        "requestBody": {"content": {"application/json": {"schema": schema_ref(&method.input()), "example": example}}},
        "responses": {
            "200": {"description": description, "content": {"application/json": {"schema": schema}}},
            "4XX": {"$ref": "#/components/responses/GatewayRefusal"},
            "5XX": {"$ref": "#/components/responses/GatewayFailure"},
        },
    });

    for field in ["summary", "description", "x-access", "security"] {
        if let Some(value) = annotation.get(field) {
            operation[field] = value.clone();
        }
    }
    operation
}

fn schema_ref(message: &MessageDescriptor) -> Value {
    json!({"$ref": format!("#/components/schemas/{}", message.full_name())})
}

/// Adds the schema of a message, and those of all messages in it. `field_descriptions` is keyed
/// by `Message.field` or, for a field of that name in any message, by `field`.
fn add_schema(schemas: &mut Value, message: &MessageDescriptor, field_descriptions: &Value) {
    let name = message.full_name();
    // This also ends the recursion, because a transaction can contain transactions.
    if schemas.get(name).is_some() {
        return;
    }

    schemas[name] = json!({"type": "object", "properties": {}});
    if let Some(oneof) = message.oneofs().next() {
        let fields: Vec<_> = oneof
            .fields()
            .map(|field| format!("`{}`", field.name()))
            .collect();
        schemas[name]["description"] =
            format!("At most one of {} is set.", fields.join(", ")).into();
    }

    for field in message.fields() {
        let mut schema = field_schema(&field);
        let qualified_name = format!("{}.{}", message.name(), field.name());
        let description = field_descriptions
            .get(qualified_name)
            .or_else(|| field_descriptions.get(field.name()));
        if let Some(description) = description {
            schema["description"] = description.clone();
        }
        schemas[name]["properties"][field.name()] = schema;

        if let Kind::Message(inner) = field.kind() {
            add_schema(schemas, &inner, field_descriptions);
        }
    }
}

fn field_schema(field: &FieldDescriptor) -> Value {
    let item_schema = match field.kind() {
        Kind::Message(message) => schema_ref(&message),
        Kind::Enum(kind) => {
            let names: Vec<_> = kind.values().map(|value| value.name().to_owned()).collect();
            json!({"type": "string", "enum": names})
        }
        Kind::Bool => json!({"type": "boolean"}),
        Kind::String => json!({"type": "string"}),
        Kind::Bytes => json!({"type": "string", "format": "byte"}),
        Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => {
            json!({"type": "string", "format": "int64", "pattern": "^-?[0-9]{1,19}$"})
        }
        Kind::Uint64 | Kind::Fixed64 => {
            json!({"type": "string", "format": "uint64", "pattern": "^[0-9]{1,20}$"})
        }
        Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => {
            json!({"type": "integer", "format": "int32"})
        }
        Kind::Uint32 | Kind::Fixed32 => {
            json!({"type": "integer", "minimum": 0, "maximum": u32::MAX})
        }
        Kind::Float | Kind::Double => json!({"type": "number"}),
    };

    if field.is_list() {
        json!({"type": "array", "items": item_schema})
    } else {
        item_schema
    }
}

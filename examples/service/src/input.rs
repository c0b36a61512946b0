//! Requests with a JSON body.

use axum::body::Bytes;
use axum::extract::{FromRequest, Request};
use http::StatusCode;
use serde::de::DeserializeOwned;

use crate::Problem;

/// The largest body in bytes. `Service::serve` enforces it. It is much larger than any valid
/// request, so that clients learn which field is too long: a service that rejects a body without
/// reading it may close the connection before the client has received the response.
pub const BODY_BYTES_MAX: usize = 512 << 10;

/// The JSON body of a request. If it does not fit the type, the client learns which field is wrong.
#[derive(Clone, Debug)]
pub struct Input<T>(pub T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for Input<T> {
    type Rejection = Problem;

    async fn from_request(request: Request, state: &S) -> Result<Input<T>, Problem> {
        let body = Bytes::from_request(request, state)
            .await
            .map_err(|rejection| {
                let message =
                    format!("the body cannot be read; it may have up to {BODY_BYTES_MAX} bytes");
                Problem::new(rejection.status(), message)
            })?;
        parse(&body)
    }
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<Input<T>, Problem> {
    let syntax_error = |error: serde_json::Error| {
        Problem::new(StatusCode::BAD_REQUEST, format!("not JSON: {error}"))
    };

    // Windows PowerShell saves files with a byte order mark.
    let body = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body);
    let mut json = serde_json::Deserializer::from_slice(body);
    match serde_path_to_error::deserialize(&mut json) {
        Ok(value) => json.end().map(|()| Input(value)).map_err(syntax_error),
        Err(error) if error.inner().is_data() => Err(invalid_field_problem(
            &error.path().to_string(),
            error.inner(),
        )),
        Err(error) => Err(syntax_error(error.into_inner())),
    }
}

/// Converts serde's error for the value at `path` into an error response. Users see the message
/// beside a form field, so wording such as "u32 at line 1 column 137" is replaced.
fn invalid_field_problem(path: &str, error: &serde_json::Error) -> Problem {
    let position = format!(" at line {} column {}", error.line(), error.column());
    let message = error.to_string().replace(&position, "");
    let message = message.replace(
        "expected u32",
        "expected a whole number that is not negative",
    );

    // For a missing field, `path` names only the enclosing object, so take the field's name from
    // the message. The path of the top-level object is ".", which is trimmed.
    let missing_field = message
        .strip_prefix("missing field `")
        .unwrap_or_default()
        .trim_end_matches('`');
    let field = format!("{path}.{missing_field}")
        .trim_matches('.')
        .to_owned();

    let problem = Problem::invalid(field, message);
    // An error in the document as a whole names no field.
    let field = problem.field.filter(|field| !field.is_empty());
    Problem { field, ..problem }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Order {
        #[allow(dead_code, reason = "only parsed")]
        lines: Vec<u32>,
    }

    #[test]
    fn errors_name_the_field() {
        let parse = |text: &str| parse::<Order>(text.as_bytes()).map(drop);
        assert_eq!(parse(r#"{"lines":[1]}"#), Ok(()));
        assert_eq!(parse("\u{feff}{\"lines\":[1]}\r\n"), Ok(()));

        for (text, status, field) in [
            (r#"{"lines":[1,-2]}"#, 422, Some("lines[1]")),
            (r#"{"lines":[],"extra":1}"#, 422, Some("extra")),
            ("{}", 422, Some("lines")),
            ("1", 422, None),
            (r#"{"lines":"#, 400, None),
            (r#"{"lines":[]} x"#, 400, None),
            ("", 400, None),
        ] {
            let problem = parse(text).unwrap_err();
            assert_eq!(
                (problem.status.as_u16(), problem.field.as_deref()),
                (status, field),
                "{text}"
            );
            assert_eq!(
                problem.message.contains(" at line "),
                status == 400,
                "{problem}"
            );
        }
    }
}

//! The page that a browser gets instead of a backend's response. It needs no script and no other
//! file.

use http::StatusCode;

use crate::request::resend::SavedForm;

/// The `Content-Security-Policy`. It allows only the page's own style, and keeps other sites from
/// framing its button.
pub(crate) const SECURITY_POLICY: &str =
    "default-src 'none'; style-src 'unsafe-inline'; frame-ancestors 'none'";

const STYLE: &str = ":root{color-scheme:light dark}\
    body{font:1rem/1.5 system-ui,sans-serif;max-width:36rem;margin:4rem auto;padding:0 1rem}\
    button{font:inherit;padding:.5rem 1rem}";

/// What the page tells the user to do.
#[derive(Debug)]
pub(crate) enum Advice {
    /// The address is wrong.
    CheckAddress,
    /// The request was a write with an unknown outcome.
    CheckOutcome,
    /// The request was not executed, and only the browser can repeat it.
    Reload,
    /// The request was a read, which a link repeats.
    FollowLink,
    /// The request was a form that is safe to send again.
    Resend(SavedForm),
    /// The request was not executed, and can be sent again after a while.
    Wait {
        seconds: u64,
        form: Option<SavedForm>,
    },
}

/// Renders the page. `reason` is inserted without escaping, so it must be trusted text.
pub(crate) fn render(status: StatusCode, reason: &'static str, advice: &Advice) -> String {
    let title = match status {
        StatusCode::BAD_GATEWAY | StatusCode::GATEWAY_TIMEOUT => "No response",
        StatusCode::SERVICE_UNAVAILABLE => "Temporarily unavailable",
        StatusCode::TOO_MANY_REQUESTS => "Please wait",
        StatusCode::NOT_FOUND => "Not found",
        StatusCode::BAD_REQUEST => "Invalid request",
        _ => "Not supported",
    };

    let advice = match advice {
        Advice::CheckAddress => "<p>Check the address.</p>",
        Advice::CheckOutcome => {
            // The page has no link, because a proxy may serve the site below any path.
            "<p>Check on the site, in another tab, whether it took effect. \
             If not, reload this page to try again.</p>"
        }
        Advice::Reload => "<p>It is safe to try again: reload this page.</p>",
        Advice::FollowLink => "<p><a href=\"\">Try again</a></p>",
        Advice::Resend(form) => &render_form(form),
        Advice::Wait { seconds, form } => &render_wait(*seconds, form.as_ref()),
    };

    let code = status.as_u16();
    format!(
        "<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\">\
         <meta name=\"viewport\" content=\"width=device-width\"><title>{title}</title><style>{STYLE}</style></head>\n\
         <body><h1>{title}</h1><p>{code}: {reason}.</p>{advice}</body></html>\n"
    )
}

fn render_wait(seconds: u64, form: Option<&SavedForm>) -> String {
    let time = kv_process::words::count(usize::try_from(seconds).unwrap_or(usize::MAX), "second");
    match form {
        Some(form) => format!("<p>Wait {time}.</p>{}", render_form(form)),
        None => format!("<p>Wait {time}, and then reload this page.</p>"),
    }
}

fn render_form(form: &SavedForm) -> String {
    // The action has no path, because one that begins with two slashes would name another host.
    let mut html = format!("<form method=\"post\" action=\"?{}\">", escape(&form.query));
    for (name, value) in &form.fields {
        html += &format!(
            "<input type=\"hidden\" name=\"{}\" value=\"{}\">",
            escape(name),
            escape(value)
        );
    }
    html + "<p>This page has kept what you entered. Sending it again is safe.</p><button>Try again</button></form>"
}

/// Escapes the value of an attribute in double quotes.
fn escape(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('"', "&quot;")
        .replace('<', "&lt;")
}

//! `status --report`: the diagnostics of all members in one file.

use std::{
    collections::BTreeSet,
    fs,
    io::{
        self,
        ErrorKind::{PermissionDenied, ReadOnlyFilesystem},
        Write,
    },
    os::unix::fs::MetadataExt,
    path::Path,
};

use futures::future::join_all;
use kv_client::{Config, Error, internals::fetch_document};
use kv_process::words::count;
use serde_json::{Value, json};

use super::{
    commands::{CommandResult, Session},
    exit::{Exit, Failure},
    output::print,
    overview::STALE_AFTER_MS,
};

/// The fields of a cluster's state that are saved. Other fields, such as the busiest prefixes, are
/// left out because they can contain the names of keys.
const REPORTED_FIELDS: [&str; 12] = [
    "cluster_id",
    "reported_by",
    "at_unix_ms",
    "leader",
    "term",
    "voters",
    "failure_tolerance",
    "summary",
    "problems",
    "alarms",
    "members",
    "timeline",
];

/// The diagnostics that one endpoint has returned, or the error of the request.
struct EndpointResponse {
    endpoint: String,
    result: Result<Diagnostics, Error>,
}

struct Diagnostics {
    /// The [`REPORTED_FIELDS`] of the cluster's state.
    cluster: Value,
    /// The observations of each member, by member ID.
    evidence: Value,
}

impl Session {
    pub(super) async fn save_report(&self, file: &Path) -> CommandResult {
        let mut responses = self.fetch_from_endpoints(self.endpoints.clone()).await;

        // Ask the remaining members directly. One that is cut off from its peers may still be
        // reachable from here, and no other member can relay its observations.
        let missing_urls: BTreeSet<String> = missing_members(&responses)
            .map(|member| member.client_url)
            .filter(|url| !self.endpoints.contains(url))
            .collect();
        responses.extend(self.fetch_from_endpoints(missing_urls).await);

        let report = json!({
            "client": env!("CARGO_PKG_VERSION"),
            "views": responses.iter().map(EndpointResponse::to_json).collect::<Vec<_>>(),
        });
        let reported_count = reported_member_ids(&responses).len();
        let failure = if reported_count == 0 {
            responses
                .iter()
                .find_map(|response| response.result.as_ref().err())
        } else {
            None
        };

        // A report with nothing but errors must not replace an earlier one.
        if failure.is_none() || !file.is_file() {
            replace_file(file, &format!("{report:#}\n")).map_err(|error| {
                let message = format!("cannot write {}: {error}", file.display());
                Failure::new(Exit::Other, message, "choose another file")
            })?;
        }
        if let Some(error) = failure {
            return Err(error.clone().into());
        }

        let missing_names: BTreeSet<String> = missing_members(&responses)
            .map(|member| member.name)
            .collect();
        let missing_note = if missing_names.is_empty() {
            String::new()
        } else {
            format!(
                "; none from {}",
                kv_process::words::join_with_and(&Vec::from_iter(missing_names))
            )
        };
        let line = format!(
            "saved diagnostics from {} in {}{missing_note}",
            count(reported_count, "member"),
            file.display()
        );
        if !is_standard_output(file) {
            let escaped_line = kv_process::plain::escape_controls(line);
            print(escaped_line + "\n")?;
        }
        Ok(Exit::Ok)
    }

    async fn fetch_from_endpoints(
        &self,
        endpoints: impl IntoIterator<Item = String>,
    ) -> Vec<EndpointResponse> {
        join_all(endpoints.into_iter().map(|endpoint| async move {
            let result = self.fetch_diagnostics(&endpoint).await;
            EndpointResponse { endpoint, result }
        }))
        .await
    }

    async fn fetch_diagnostics(&self, endpoint: &str) -> Result<Diagnostics, Error> {
        let config = Config {
            endpoints: vec![endpoint.to_owned()],
            ..self.config.clone()
        };
        // Unlike an ordinary client, this one can log in while the cluster has no leader.
        let client = self.global.connect_for_diagnosis(config)?;

        let cluster = fetch_document(&client, "v1/cluster").await?;
        // Earlier releases do not serve this document, so an error leaves it empty.
        let evidence = fetch_document(&client, "v1/cluster/evidence")
            .await
            .unwrap_or_default();

        let fields = REPORTED_FIELDS.map(|field| (field, cluster[field].clone()));
        Ok(Diagnostics {
            cluster: Value::from_iter(fields),
            evidence: evidence["evidence"].clone(),
        })
    }
}

/// Replaces an existing file only once the new contents are complete. Links and devices are written
/// in place.
fn replace_file(file: &Path, text: &str) -> io::Result<()> {
    let Some(existing) = file.symlink_metadata().ok().filter(fs::Metadata::is_file) else {
        return fs::write(file, text);
    };

    let mut temp_path = file.as_os_str().to_owned();
    temp_path.push(format!(".{}.part", std::process::id()));
    let mut temp_file = match fs::File::create_new(&temp_path) {
        // The user may be able to write the file, but not its directory.
        Err(error) if matches!(error.kind(), PermissionDenied | ReadOnlyFilesystem) => {
            return fs::write(file, text);
        }
        temp_file => temp_file?,
    };
    // `ignore_metadata_change_denied` tolerates a mount that does not allow changing permissions.
    let write_result = kv_process::private::ignore_metadata_change_denied(
        temp_file.set_permissions(existing.permissions()),
    )
    .and_then(|()| temp_file.write_all(text.as_bytes()));

    // A rename must not change the owner of the file, or detach it from other hard links.
    let can_rename = write_result.is_ok()
        && temp_file.metadata().is_ok_and(|temp| {
            temp.uid() == existing.uid() && temp.gid() == existing.gid() && existing.nlink() == 1
        });
    if can_rename && fs::rename(&temp_path, file).is_ok() {
        return Ok(());
    }

    drop(temp_file);
    // A failed removal is ignored, so that it cannot hide an error of the write.
    let _ = fs::remove_file(&temp_path);
    write_result?;

    // Overwrite the file in place: the rename was not safe, or has failed, as it does for a mount
    // point. Writing the temporary file has shown that the disk has enough space.
    fs::write(file, text)
}

/// Whether a path such as `/dev/stdout` leads to the standard output, where a message would become
/// part of the report.
fn is_standard_output(file: &Path) -> bool {
    let file_id = |path: &Path| {
        path.metadata()
            .ok()
            .map(|metadata| (metadata.dev(), metadata.ino()))
    };
    file_id(file).is_some_and(|file| Some(file) == file_id(Path::new("/dev/stdout")))
}

impl EndpointResponse {
    fn to_json(&self) -> Value {
        match &self.result {
            Ok(Diagnostics { cluster, evidence }) => {
                json!({"endpoint": self.endpoint, "cluster": cluster, "evidence": evidence})
            }
            Err(error) => json!({"endpoint": self.endpoint, "error": error.to_string()}),
        }
    }
}

/// The IDs of the members with recent diagnostics. A node also relays stale diagnostics of members
/// that have stopped responding.
fn reported_member_ids(responses: &[EndpointResponse]) -> BTreeSet<&str> {
    let mut reported_ids = BTreeSet::new();
    for Diagnostics { cluster, evidence } in responses
        .iter()
        .filter_map(|response| response.result.as_ref().ok())
    {
        let members = cluster["members"].as_array().into_iter().flatten();
        let recent_members = members.filter(|member| {
            member["age_ms"]
                .as_u64()
                .is_some_and(|ms| ms <= STALE_AFTER_MS)
        });
        let ids = recent_members.filter_map(|member| member["id"].as_str());
        reported_ids.extend(ids.filter(|id| evidence.get(id).is_some()));
    }
    reported_ids
}

/// A member without recent diagnostics.
struct MissingMember {
    name: String,
    client_url: String,
}

fn missing_members(responses: &[EndpointResponse]) -> impl Iterator<Item = MissingMember> {
    let reported_ids = reported_member_ids(responses);
    let member_lists = responses
        .iter()
        .filter_map(|response| response.result.as_ref().ok()?.cluster["members"].as_array());

    member_lists.flatten().filter_map(move |member| {
        if reported_ids.contains(member["id"].as_str()?) {
            return None;
        }
        Some(MissingMember {
            name: member["name"].as_str()?.to_owned(),
            client_url: member["client_urls"][0].as_str()?.to_owned(),
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replace_file_preserves_hard_links() {
        let dir = tempfile::tempdir().unwrap();
        let [file, link] = ["report", "link"].map(|name| dir.path().join(name));
        fs::write(&file, "an earlier report").unwrap();
        fs::hard_link(&file, &link).unwrap();

        replace_file(&file, "new").unwrap();

        assert_eq!(fs::read_to_string(link).unwrap(), "new");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }
}

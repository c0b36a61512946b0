//! `status --report`: the evidence of all members in one file.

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
    commands::{Outcome, Session},
    exit::{Exit, Failure},
    output::print,
    overview::OLD_MS,
};

/// What is saved of a cluster's state. Others, such as the busiest prefixes, can have the names of
/// keys.
const FIELDS: [&str; 12] = [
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

/// The cluster as one endpoint sees it, and why.
struct View {
    endpoint: String,
    seen: Result<(Value, Value), Error>,
}

impl Session {
    pub(super) async fn save_report(&self, file: &Path) -> Outcome {
        let mut views = self.views(self.endpoints.clone()).await;
        // Only a member that is cut off knows its side of the links.
        let unheard = unheard(&views)
            .map(|(_, url)| url)
            .filter(|url| !self.endpoints.contains(url));
        let unheard: BTreeSet<String> = unheard.collect();
        views.extend(self.views(unheard).await);
        let report = json!({
            "client": env!("CARGO_PKG_VERSION"),
            "views": views.iter().map(View::json).collect::<Vec<_>>(),
        });
        let heard = heard(&views).len();
        let mut errors = views.iter().filter_map(|view| view.seen.as_ref().err());
        let failure = errors.next().filter(|_| heard == 0);
        // A report with nothing but errors must not replace an earlier one.
        if failure.is_none() || !file.is_file() {
            save(file, &format!("{report:#}\n")).map_err(|error| {
                let what = format!("cannot write {}: {error}", file.display());
                Failure::new(Exit::Other, what, "choose another file")
            })?;
        }
        if let Some(error) = failure {
            return Err(error.clone().into());
        }
        let missing: BTreeSet<String> = self::unheard(&views).map(|(name, _)| name).collect();
        let missing = if missing.is_empty() {
            String::new()
        } else {
            format!(
                "; none from {}",
                kv_process::words::list(&Vec::from_iter(missing))
            )
        };
        let line = format!(
            "saved diagnostics from {} in {}{missing}",
            count(heard, "member"),
            file.display()
        );
        if !is_standard_output(file) {
            print(kv_process::plain::plain(line) + "\n")?;
        }
        Ok(Exit::Ok)
    }

    async fn views(&self, endpoints: impl IntoIterator<Item = String>) -> Vec<View> {
        let view = |endpoint: String| async move {
            let config = Config {
                endpoints: vec![endpoint.clone()],
                ..self.config.clone()
            };
            let seen = async {
                let client = self.global.connect_for_diagnosis(config)?;
                let cluster = fetch_document(&client, "v1/cluster").await?;
                // An earlier release has none.
                let evidence = fetch_document(&client, "v1/cluster/evidence")
                    .await
                    .unwrap_or_default();
                let kept = FIELDS.map(|field| (field, cluster[field].clone()));
                Ok((Value::from_iter(kept), evidence["evidence"].clone()))
            };
            View {
                seen: seen.await,
                endpoint,
            }
        };
        join_all(endpoints.into_iter().map(view)).await
    }
}

/// Replaces an existing file only once the new contents are complete. Links and devices are written
/// in place.
fn save(file: &Path, text: &str) -> io::Result<()> {
    let Some(existing) = file.symlink_metadata().ok().filter(fs::Metadata::is_file) else {
        return fs::write(file, text);
    };
    let mut part = file.as_os_str().to_owned();
    part.push(format!(".{}.part", std::process::id()));
    let mut new = match fs::File::create_new(&part) {
        // The user may be able to write the file, but not its directory.
        Err(error) if matches!(error.kind(), PermissionDenied | ReadOnlyFilesystem) => {
            return fs::write(file, text);
        }
        new => new?,
    };
    let written = kv_process::private::ignore_refusal(new.set_permissions(existing.permissions()))
        .and_then(|()| new.write_all(text.as_bytes()));
    let is_equivalent = |new: fs::Metadata| {
        (new.uid(), new.gid(), 1) == (existing.uid(), existing.gid(), existing.nlink())
    };
    if written.is_ok() && new.metadata().is_ok_and(is_equivalent) && fs::rename(&part, file).is_ok()
    {
        return Ok(());
    }
    drop(new);
    // The error of the write is the one to report.
    let _ = fs::remove_file(&part);
    written?;
    // A rename would lose the file's owner or its other links, or the file is a mount point. The
    // copy has shown that there is space.
    fs::write(file, text)
}

/// Whether a path such as `/dev/stdout` leads to the standard output, where a message would become
/// part of the report.
fn is_standard_output(file: &Path) -> bool {
    let id = |path: &Path| path.metadata().ok().map(|it| (it.dev(), it.ino()));
    id(file).is_some_and(|file| Some(file) == id(Path::new("/dev/stdout")))
}

impl View {
    fn json(&self) -> Value {
        match &self.seen {
            Ok((cluster, evidence)) => {
                json!({"endpoint": self.endpoint, "cluster": cluster, "evidence": evidence})
            }
            Err(error) => json!({"endpoint": self.endpoint, "error": error.to_string()}),
        }
    }
}

/// The IDs of the members whose present evidence is there. A node also passes on the last of one
/// that has stopped answering.
fn heard(views: &[View]) -> BTreeSet<&str> {
    let mut heard = BTreeSet::new();
    for (cluster, evidence) in views.iter().filter_map(|view| view.seen.as_ref().ok()) {
        let members = cluster["members"].as_array().into_iter().flatten();
        let current =
            members.filter(|member| member["age_ms"].as_u64().is_some_and(|ms| ms <= OLD_MS));
        let ids = current.filter_map(|member| member["id"].as_str());
        heard.extend(ids.filter(|id| evidence.get(id).is_some()));
    }
    heard
}

/// The name and the client URL of each other member.
fn unheard(views: &[View]) -> impl Iterator<Item = (String, String)> {
    let heard = heard(views);
    let lists = views
        .iter()
        .filter_map(|view| view.seen.as_ref().ok()?.0["members"].as_array());
    lists.flatten().filter_map(move |member| {
        member["id"].as_str().filter(|id| !heard.contains(id))?;
        Some((
            member["name"].as_str()?.to_owned(),
            member["client_urls"][0].as_str()?.to_owned(),
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_with_another_link_stays_the_same_file() {
        let dir = tempfile::tempdir().unwrap();
        let [file, link] = ["report", "link"].map(|name| dir.path().join(name));
        fs::write(&file, "an earlier report").unwrap();
        fs::hard_link(&file, &link).unwrap();
        save(&file, "new").unwrap();
        assert_eq!(fs::read_to_string(link).unwrap(), "new");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }
}
